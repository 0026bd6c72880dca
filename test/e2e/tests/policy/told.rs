//! What kubectl, `svcnet why` and `svcnet policy audit` report to users.

use svcnet_e2e::{Lab, binary, wait_until};

const POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-till}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: till}}}]
    ports: [{port: 80}]
";

const DEPLOYMENT_WITHOUT_PORTS: &str = "apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: nginx}]}
";

const CLUSTER_POLICY: &str = "apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: closed}
spec:
  tier: Admin
  priority: 1
  subject: {namespaces: {}}
  egress: [{action: Deny, to: [{networks: [0.0.0.0/0]}]}]
";

#[test]
fn slow_policy_audit_shows_the_effect_of_a_policy() {
    let lab = Lab::up(&[]);
    lab.pod_with(
        "web",
        "n1",
        "app=web",
        &["--container-port", "80", "--container-port", "9100"],
    );
    lab.pod("till", "n1", "app=till");
    lab.pod("spy", "n2", "app=spy");

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("policy.yaml");
    std::fs::write(&file, POLICY).unwrap();
    let svcnet = binary().display().to_string();
    let file = file.display().to_string();

    let web = lab.pod_ip("web");
    assert!(
        lab.curl("spy", &format!("http://{web}/")).ok,
        "nothing is denied yet"
    );

    let audit = lab.exec("n1", &[&svcnet, "policy", "audit", "-f", &file]);
    assert!(!audit.ok && audit.err.is_empty(), "{audit:?}");
    let between = "would be denied between pods:
  default/spy -> default/web tcp 80: ingress of default/only-till
  default/spy, default/till -> default/web tcp 9100: ingress of default/only-till
";
    assert!(audit.out.starts_with(between), "{audit:?}");

    // Like the output of `helm template`, saved on Windows.
    let chart = format!("\u{feff}apiVersion: v1\nkind: Service\nmetadata: {{name: a}}\n---\n{POLICY}");
    std::fs::write(&file, chart.replace('\n', "\r\n")).unwrap();
    let piped = format!("{svcnet} policy audit -f - < {file}");
    let audit = lab.exec("n1", &["sh", "-c", &piped]);
    assert!(audit.out.starts_with(between), "{audit:?}");
    assert!(
        audit.err.contains("skipped") && audit.err.contains("1 Service"),
        "{audit:?}"
    );

    std::fs::write(&file, format!("{DEPLOYMENT_WITHOUT_PORTS}---\n{POLICY}")).unwrap();
    let audit = lab.exec("n1", &[&svcnet, "policy", "audit", "-n", "shop", "-f", &file]);
    let unchecked = "declare no containerPort are not checked (1, such as shop/web";
    assert!(audit.err.contains(unchecked), "{audit:?}");

    std::fs::write(&file, CLUSTER_POLICY).unwrap();
    let audit = lab.exec("n1", &[&svcnet, "policy", "audit", "-f", &file]);
    assert!(audit.err.contains("is not installed"), "{audit:?}");

    lab.apply(POLICY);
    let table = lab.kubectl(&["get", "netpol"]);
    let words: Vec<&str> = table.text().split_whitespace().take(5).collect();
    assert_eq!(words, ["NAME", "POD-SELECTOR", "AGE", "only-till", "app=web"]);

    let described = lab.kubectl(&["describe", "networkpolicy", "only-till"]);
    assert!(described.text().contains("To Port: 80/TCP"), "{described:?}");

    wait_until("the spy is blocked", || {
        lab.curl("spy", &format!("http://{web}/")).is_unreachable()
    });
    assert!(lab.curl("till", &format!("http://{web}/")).ok);

    let why = lab.exec("n2", &[&svcnet, "why", "spy", &format!("{web}:80")]);
    let ending = "not reached: denied by NetworkPolicy default/only-till, \
                  which isolates default/web for ingress and does not allow it; \
                  a podSelector requires app=till, which the pod default/spy lacks\n\
                  hint: kubectl -n default describe networkpolicy only-till; policies are additive";
    assert!(!why.ok && why.out.trim_end().ends_with(ending), "{why:?}");

    let why = lab.exec("n1", &[&svcnet, "why", "till", &format!("{web}:80")]);
    assert!(
        why.ok
            && why
                .out
                .contains("ok  policy    inferred   NetworkPolicies allow it to 1 of 1 endpoint\n"),
        "{why:?}"
    );

    let refused = lab.try_apply(&POLICY.replace("port: 80", "port: 0"));
    assert!(
        refused.err.contains(
            "spec.ingress[0].ports[0].port: Invalid value: 0: must be between 1 and 65535, inclusive"
        ),
        "{refused:?}"
    );
}
