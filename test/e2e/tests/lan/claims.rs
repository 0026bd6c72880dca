//! Who keeps a name or an address, and what is served, when tenants, classes and webhooks interfere.

use svcnet_e2e::{Lab, Machine, until, wait_until};

use crate::lan::{await_output, kubectl, restart};

const NODE: &str = "172.30.0.11";
const API: &str = "172.30.0.10";
/// The API server cannot check the pools of this ConfigMap.
const POOL: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: config, namespace: metallb-system}
data:
  config: |
    address-pools:
    - {name: lan, protocol: layer2, addresses: [172.30.0.10/32, 172.30.0.240-172.30.0.250]}
";
const OBJECTS: &str = "
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: private}
spec: {controller: k8s.io/internal-ingress-nginx}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: door}
spec:
  gatewayClassName: svcnet
  addresses: [{value: 172.30.0.250}]
  listeners: [{name: web, port: 80, protocol: HTTP}]
";
const DEAD_WEBHOOK: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: dead}
webhooks:
- name: dead.example.org
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {name: dead, namespace: default}}
  rules: [{apiGroups: ['*'], apiVersions: ['*'], resources: ['*/*'], operations: ['*']}]
";

fn address(lab: &Lab, namespace: &str) -> String {
    until("the Service has an address", || {
        let command =
            format!("-n {namespace} get service web -o jsonpath={{.status.loadBalancer.ingress[0].ip}}");
        let address = kubectl(lab, &command);
        (!address.is_empty()).then_some(address)
    })
}

fn await_event(lab: &Lab, namespace: &str, object: &str, text: &str) {
    wait_until(&format!("{object} has the Event {text:?}"), || {
        kubectl(lab, &format!("-n {namespace} events --for {object}")).contains(text)
    });
}

fn claim(lab: &Lab, namespace: &str, names: &str) {
    kubectl(
        lab,
        &format!("-n {namespace} annotate --overwrite service web svcnet.io/hostname={names}"),
    );
}

fn resolve(name: &str) -> String {
    format!("dig +short +time=2 -p 10053 @{NODE} {name}")
}

fn get(host: &str) -> String {
    format!("curl -s -m 5 --noproxy '*' -o /dev/null -w '%{{http_code}}' -H 'Host: {host}' http://{NODE}")
}

#[test]
fn slow_holders_and_readiness_outlast_a_restart_with_a_dead_webhook() {
    let api_flag = format!("--server-arg=--api-address={API}");
    let lab = Lab::up(&[
        "--nodes=1",
        "--dual-stack",
        &api_flag,
        "--agent-arg=--lan-zone=lab.test",
    ]);
    let mut client = Machine::of(&lab, "client");

    lab.apply(POOL);
    lab.apply(OBJECTS);
    for namespace in ["red", "blue"] {
        kubectl(&lab, &format!("create namespace {namespace}"));
        kubectl(
            &lab,
            &format!("-n {namespace} create service loadbalancer web --tcp 80"),
        );
    }

    let red = address(&lab, "red");
    let blue = address(&lab, "blue");
    assert!(!kubectl(&lab, "get services -A").contains(&format!("{API} ")));
    await_event(
        &lab,
        "metallb-system",
        "configmap/config",
        "is the address of the API",
    );

    until("the Gateway has its address", || {
        let programmed = lab.value(
            "gateway/door",
            r#"{.status.conditions[?(@.type=="Programmed")].status}"#,
        )?;
        let addresses = lab.value("gateway/door", "{.status.addresses[*].value}")?;
        (programmed == "True" && addresses == "172.30.0.250").then_some(())
    });

    claim(&lab, "blue", "shop.lab.test");
    client.until(&resolve("shop.lab.test"), &blue);
    claim(&lab, "red", "shop.lab.test,red.lab.test");
    client.until(&resolve("red.lab.test"), &red);
    await_event(&lab, "red", "service/web", "is held by Service blue/web");

    a_pool_with_the_api_address_is_rejected(&lab);
    a_second_address_of_the_node_is_reported(&lab, &blue);
    classes_and_port_forward(&lab, &mut client);

    lab.apply(DEAD_WEBHOOK);
    restart(&lab, "n1");
    client.until(&resolve("red.lab.test"), &red);
    assert_eq!(client.run(&resolve("shop.lab.test")), blue);
    await_output(
        &lab,
        &["status"],
        &["[LanNameConflict]", "is held by Service blue/web"],
    );

    let log = lab.lab(&["logs"], &["n1"]).text().to_string();
    let mut failures = log.lines().filter(|line| line.contains("sync failed"));
    assert!(
        !failures.any(|line| line.contains("dead.example.org")),
        "no role writes at the start: {log}"
    );

    kubectl(&lab, "delete validatingwebhookconfiguration dead");
    wait_until("the webhook is no longer called", || {
        lab.kubectl(&["-n", "blue", "delete", "service", "web"]).ok
    });
    client.until(&resolve("shop.lab.test"), &red);
}

fn a_pool_with_the_api_address_is_rejected(lab: &Lab) {
    let pool = serde_json::json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "IPAddressPool",
        "metadata": {"name": "api", "namespace": "metallb-system"},
        "spec": {"addresses": [format!("{API}/32")]},
    });
    let ran = lab.exec(
        "n1",
        &["sh", "-c", &format!("echo '{pool}' | kubectl apply -f -")],
    );
    assert!(ran.err.contains("the address of the API server"), "{ran:?}");
}

fn classes_and_port_forward(lab: &Lab, client: &mut Machine) {
    lab.pod("web", "n1", "app=web");
    kubectl(lab, "expose pod web --port 80");
    kubectl(
        lab,
        "create ingress admin --class private --rule admin.test/*=web:80",
    );
    kubectl(lab, "create ingress blog --class nginx --rule blog.test/*=web:80");
    client.until(&get("blog.test"), "200");
    assert_eq!(client.run(&get("admin.test")), "404");
    await_event(
        lab,
        "default",
        "ingress/admin",
        "belongs to a second installation",
    );
    await_output(lab, &["status"], &["Ingress default/admin is not served"]);

    kubectl(lab, "annotate ingressclass private svcnet.io/serve=true");
    client.until(&get("admin.test"), "200");

    for (port, websockets) in [(8080, true), (8081, false)] {
        let script = format!(
            "KUBECTL_PORT_FORWARD_WEBSOCKETS={websockets} kubectl port-forward --namespace=ingress-nginx \
               service/ingress-nginx-controller {port}:80 >&2 &
             curl -sS -m 10 --retry 60 --retry-delay 1 --retry-connrefused --noproxy '*' \
               -H 'Host: blog.test' http://127.0.0.1:{port}
             kill $!"
        );
        let ran = lab.exec("n1", &["sh", "-c", &script]);
        assert!(ran.out.starts_with("web"), "{ran:?}");
    }
}

/// The node also has the API's address and that of the cluster DNS, and announces others.
fn a_second_address_of_the_node_is_reported(lab: &Lab, service_address: &str) {
    let net = format!("{service_address}/32");
    assert!(lab.exec("n1", &["ip", "address", "add", &net, "dev", "lo"]).ok);
    await_event(lab, "blue", "service/web", "is also the address of node");
    assert_eq!(
        lab.value("node/n1", r"{.metadata.annotations.svcnet\.io/host-addresses}")
            .as_deref(),
        Some(service_address)
    );
    assert_eq!(address(lab, "blue"), service_address);
    assert!(lab.exec("n1", &["ip", "address", "del", &net, "dev", "lo"]).ok);
}
