//! Custom resources and webhooks in a running cluster.

use k8s_openapi::ByteString;
use serde_json::{Value, json};
use svcnet_e2e::{Lab, binary, until, wait_until};

use crate::operations::lease_renewal;

const OPERATOR: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: recipes.kitchen.test}
spec:
  group: kitchen.test
  scope: Namespaced
  names: {plural: recipes, kind: Recipe}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties: {spec: {type: object, properties: {salt: {type: boolean, default: false}}}}
---
apiVersion: v1
kind: Service
metadata: {name: kitchen}
spec: {selector: {app: kitchen}, ports: [{port: 443, targetPort: 8443}]}
---
apiVersion: v1
kind: Pod
metadata: {name: kitchen, labels: {app: kitchen}}
spec:
  nodeName: n2
  volumes: [{name: tls, secret: {secretName: kitchen}}]
  containers:
  - name: webhook
    image: python
    command: [python3, /tls/webhook.py]
    volumeMounts: [{name: tls, mountPath: /tls}]
    readinessProbe: {tcpSocket: {port: 8443}}
";

const FROZEN_NODES: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: frozen}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: ['*'], apiVersions: ['*'], resources: [nodes, leases], operations: ['*']}
  validations: [{expression: 'false', reason: Forbidden}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: frozen}
spec: {policyName: frozen, validationActions: [Deny]}
";

/// A webhook behind the Service `kitchen`, for all resources of a group.
fn configuration(group: &str, ca: &str) -> String {
    let service = json!({"namespace": "default", "name": "kitchen"});
    let rule = json!({
        "apiGroups": [group],
        "apiVersions": ["*"],
        "operations": ["*"],
        "resources": ["*/*"],
    });
    let configuration: Value = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "kitchen"},
        "webhooks": [{
            "name": "check.kitchen.test",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "rules": [rule],
            "clientConfig": {"service": service, "caBundle": ByteString(ca.as_bytes().to_vec())},
        }],
    });
    configuration.to_string()
}

fn recipe(name: &str, spec: &str) -> String {
    format!("apiVersion: kitchen.test/v1\nkind: Recipe\nmetadata: {{name: {name}}}\nspec: {spec}\n")
}

#[test]
fn a_pod_on_another_node_admits_custom_resources() {
    let lab = Lab::up(&["--nodes", "2"]);
    let identity = rcgen::generate_simple_self_signed(["kitchen.default.svc".to_string()]).unwrap();
    let files = json!({
        "tls.crt": identity.cert.pem(),
        "tls.key": identity.signing_key.serialize_pem(),
        "webhook.py": include_str!("webhook.py"),
    });
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "kitchen"},
        "stringData": files,
    });

    lab.apply(&secret.to_string());
    lab.apply(OPERATOR);
    lab.apply(&configuration("kitchen.test", &identity.cert.pem()));

    wait_until("the webhook admits a recipe", || {
        lab.try_apply(&recipe("cake", "{}")).ok
    });
    assert_eq!(lab.value("recipe/cake", "{.spec.salt}").as_deref(), Some("false"));

    let denied = lab.try_apply(&recipe("soup", "{salt: true}"));
    assert!(!denied.ok && denied.err.contains("too salty"), "{}", denied.err);
}

#[test]
fn a_dead_webhook_for_everything_leaves_the_network_and_the_administrator_working() {
    let lab = Lab::up(&["--nodes", "3"]);
    lab.pod("web", "n2", "app=web");
    assert!(lab.kubectl(&["expose", "pod", "web", "--port=80"]).ok);
    let url = format!("http://{}/", lab.cluster_ip("web"));

    lab.apply(&configuration("*", ""));
    let create = || lab.kubectl(&["create", "configmap", "settings"]);
    let refused = create();
    assert!(refused.err.contains("failed calling webhook"), "{}", refused.err);

    let before = lease_renewal(&lab, "n2").unwrap();
    until("n2 renews its Lease", || {
        lease_renewal(&lab, "n2").filter(|time| *time != before)
    });

    for verb in ["stop", "start"] {
        let ran = lab.lab(&["node", verb], &["n3"]);
        assert!(ran.ok, "{verb}: {}", ran.err);
    }
    wait_until("the restarted node reaches the Service", || {
        lab.curl("n3", &url).ok
    });

    let status = lab.exec("n1", &[&binary().to_string_lossy(), "status"]);
    assert!(
        !status.ok && status.out.contains("[WebhookDown] webhook check.kitchen.test"),
        "{}",
        status.out
    );

    assert!(
        lab.kubectl(&["delete", "validatingwebhookconfiguration", "kitchen"])
            .ok
    );
    wait_until("writes succeed again", || create().ok);

    a_policy_on_nodes_and_leases_does_not_affect_readiness(&lab);
}

fn a_policy_on_nodes_and_leases_does_not_affect_readiness(lab: &Lab) {
    let svcnet = binary().to_string_lossy().into_owned();
    let status = || lab.exec("n1", &[&svcnet, "status"]).out;

    // The restarted agent has a label to restore.
    lab.lab(&["node", "stop"], &["n2", "--keep-pods"]).text();
    lab.kubectl(&["label", "node", "n2", "kubernetes.io/os-"]).text();
    lab.apply(FROZEN_NODES);

    lab.lab(&["node", "stop"], &["n1", "--keep-pods"]).text();
    for node in ["n1", "n2"] {
        lab.lab(&["node", "start"], &[node, "--no-wait"]).text();
    }
    for node in ["n1", "n2"] {
        lab.exec(node, &[&svcnet, "wait"]).text();
    }

    let findings = [
        "[PolicyDeniesWrites] Warning: policy frozen keeps nodes or controllers from writing nodes n",
        "[NodeUpdateDenied] Warning: the agent of n2 cannot update its Node (label kubernetes.io/os=linux)",
    ];
    wait_until("status reports the policy and the update", || {
        let text = status();
        eprintln!("{text}");
        findings.iter().all(|finding| text.contains(finding))
    });
    let label = "{.metadata.labels.kubernetes\\.io/os}";
    lab.assert_unset("node/n2", label);

    lab.kubectl(&["delete", "validatingadmissionpolicybinding", "frozen"])
        .text();
    until("the label is restored", || lab.value("node/n2", label));
    wait_until("the findings are gone", || {
        let text = status();
        text.contains("n2") && !text.contains("frozen")
    });
}
