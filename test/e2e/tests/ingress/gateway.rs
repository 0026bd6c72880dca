//! The Gateway API, from kubectl to the HTTP response.

use svcnet_e2e::{Lab, binary, until, wait_until};

use super::{get, location, status};

const ROUTES: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  gatewayClassName: svcnet
  listeners:
  - {name: http, port: 80, protocol: HTTP}
  - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: cert}]}}
---
apiVersion: gateway.networking.k8s.io/v1beta1
kind: HTTPRoute
metadata: {name: w}
spec:
  parentRefs: [{name: web}]
  hostnames: [w.test]
  rules:
  - backendRefs: [{name: a, port: 80}]
  - matches: [{path: {value: /old}}]
    filters: [{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 301}}]
  - matches: [{headers: [{name: x-version, value: two}]}]
    backendRefs: [{name: b, port: 80}]
";

/// An Ingress of another namespace, whose Service does not exist.
const CONFLICTING_INGRESS: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: red}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: old, namespace: red, annotations: {nginx.ingress.kubernetes.io/server-alias: before.test}}
spec:
  ingressClassName: nginx
  rules:
  - host: red.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: missing, port: {number: 80}}}}]}
";

pub(crate) fn condition(lab: &Lab, object: &str, conditions_path: &str, type_: &str) -> Option<String> {
    lab.value(
        object,
        &format!("{{.status.{conditions_path}[?(@.type==\"{type_}\")].reason}}"),
    )
}

#[test]
fn an_http_route_is_served_and_reported() {
    let lab = Lab::up(&[]);
    until("the GatewayClass is accepted", || {
        (condition(&lab, "gatewayclass/svcnet", "conditions", "Accepted")? == "Accepted").then_some(())
    });

    for name in ["a", "b"] {
        lab.pod(name, "n2", &format!("app={name}"));
        assert!(lab.kubectl(&["expose", "pod", name, "--port=80"]).ok);
    }
    lab.apply(ROUTES);

    let accepted = "parents[0].conditions";
    until("the route is accepted", || {
        (condition(&lab, "httproute/w", accepted, "Accepted")? == "Accepted").then_some(())
    });
    until("the Gateway has the addresses of the nodes", || {
        let addresses = lab.value("gateway/web", "{.status.addresses[*].value}")?;
        (addresses == "172.30.0.11 172.30.0.12 172.30.0.13").then_some(())
    });

    let request = |arguments: &[&str]| get(&lab, "172.30.0.11", arguments);
    wait_until("the route is served", || request(&["http://w.test/"]) == "a");
    assert_eq!(request(&["-H", "X-Version: two", "http://w.test/"]), "b");

    let old = "http://w.test/old?x=1";
    assert_eq!(status(&lab, "172.30.0.11", &[old]), 301);
    assert_eq!(location(&lab, "172.30.0.11", old), "https://w.test/old?x=1");

    let why = lab.exec(
        "n1",
        &[&binary().to_string_lossy(), "why", "outside", "http://w.test/"],
    );
    let steps = "Gateway default/web, HTTPRoute default/w: w.test/
  ok  ingress   inferred   listener https: certificateRefs: Secret default/cert: it does not exist
  ok  ingress   inferred   Service default/a:80: ";
    assert!(why.ok && why.out.contains(steps), "{why:?}");

    serves_https_with_its_certificate(&lab);

    // kubectl patches an object that it has applied before.
    lab.apply(&ROUTES.replace("value: two", "value: three"));
    wait_until("the changed route is served", || {
        request(&["-H", "X-Version: three", "http://w.test/"]) == "b"
    });

    // The columns and the older version.
    let output = lab.kubectl(&["get", "gateway", "web", "--no-headers"]);
    let columns: Vec<&str> = output.out.split_whitespace().collect();
    assert_eq!(
        columns[..4],
        ["web", "svcnet", "172.30.0.11,172.30.0.12,172.30.0.13", "True"]
    );
    let version = lab.kubectl(&[
        "get",
        "httproutes.v1beta1.gateway.networking.k8s.io",
        "w",
        "-o",
        "jsonpath={.apiVersion}",
    ]);
    assert_eq!(version.text(), "gateway.networking.k8s.io/v1beta1");
}

/// The listener for HTTPS starts with its certificate, which the nodes may read because the Gateway refers to
/// it.
fn serves_https_with_its_certificate(lab: &Lab) {
    let https = "listeners[?(@.name==\"https\")].conditions";
    assert_eq!(
        condition(lab, "gateway/web", https, "ResolvedRefs").as_deref(),
        Some("InvalidCertificateRef")
    );

    let pair = rcgen::generate_simple_self_signed(["w.test".to_string()]).unwrap();
    let secret = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "cert"},
        "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem()},
    });
    lab.apply(&secret.to_string());

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("crt");
    std::fs::write(&path, pair.cert.pem()).unwrap();
    let path = path.to_string_lossy();
    wait_until("the certificate is used", || {
        let verified = ["--cacert", &path, "--no-insecure", "https://w.test/"];
        get(lab, "172.30.0.11", &verified) == "a"
    });
}

#[test]
fn an_older_ingress_does_not_take_the_host_of_a_route() {
    let lab = Lab::up(&["--nodes=1"]);
    lab.apply(CONFLICTING_INGRESS);
    lab.pod("a", "n1", "app=a");
    assert!(lab.kubectl(&["expose", "pod", "a", "--port=80"]).ok);

    let created = [
        "-n",
        "red",
        "get",
        "ingress",
        "old",
        "-o",
        "jsonpath={.metadata.creationTimestamp}",
    ];
    let created = lab.kubectl(&created).text().to_string();

    wait_until("creation times differ", || {
        let now = lab.exec("n1", &["date", "-u", "+%Y-%m-%dT%H:%M:%SZ"]);
        now.text() != created
    });

    lab.apply(ROUTES);
    await_claims(&lab, "w.test HTTPRoute/default/w");

    lab.apply(
        &CONFLICTING_INGRESS
            .replace("red.test", "w.test")
            .replace("before.test", "after.test"),
    );
    await_claims(&lab, "w.test HTTPRoute/default/w Ingress/red/old");
    wait_until("the node has the changed Ingress", || {
        let alias = ["-H", "Host: after.test", "http://w.test/"];
        status(&lab, "172.30.0.11", &alias) == 503
    });
    wait_until("the route is served", || {
        get(&lab, "172.30.0.11", &["http://w.test/"]) == "a"
    });
    assert_eq!(
        condition(&lab, "httproute/w", "parents[0].conditions", "Accepted").as_deref(),
        Some("Accepted")
    );

    let why = lab.exec(
        "n1",
        &[&binary().to_string_lossy(), "why", "outside", "http://w.test/"],
    );
    assert!(why.out.contains("HTTPRoute default/w: w.test/"), "{why:?}");
}

fn await_claims(lab: &Lab, line: &str) {
    wait_until(&format!("the claims are {line}"), || {
        let map = [
            "-n",
            "kube-system",
            "get",
            "configmap",
            "svcnet-names",
            "-o",
            "jsonpath={.data.claims}",
        ];
        lab.kubectl(&map).out.lines().any(|found| found == line)
    });
}
