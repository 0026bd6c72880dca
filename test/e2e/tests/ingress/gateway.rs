//! The Gateway API, from kubectl to the HTTP response.

use svcnet_e2e::{Lab, binary, until};

use super::get;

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

pub(crate) fn condition(lab: &Lab, object: &str, at: &str, type_: &str) -> Option<String> {
    lab.value(
        object,
        &format!("{{.status.{at}[?(@.type==\"{type_}\")].reason}}"),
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
    let at = |arguments: &[&str]| get(&lab, "172.30.0.11", arguments);
    until("the route is served", || {
        (at(&["http://w.test/"]) == "a").then_some(())
    });
    assert_eq!(at(&["-H", "X-Version: two", "http://w.test/"]), "b");
    let location = [
        "-o",
        "/dev/null",
        "-w",
        "%{http_code} %{redirect_url}",
        "http://w.test/old?x=1",
    ];
    assert_eq!(at(&location), "301 https://w.test/old?x=1");
    let why = lab.exec(
        "n1",
        &[&binary().to_string_lossy(), "why", "outside", "http://w.test/"],
    );
    assert!(
        why.ok
            && why
                .out
                .contains(
                    "Gateway default/web, HTTPRoute default/w: w.test/\n  ok  ingress   inferred   \
                     listener https: certificateRefs: Secret default/cert: it does not exist\n  ok  ingress   inferred   Service default/a:80: "
                ),
        "{why:?}"
    );

    serves_https_with_its_certificate(&lab);

    // kubectl patches an object that it has applied before.
    lab.apply(&ROUTES.replace("value: two", "value: three"));
    until("the changed route is served", || {
        (at(&["-H", "X-Version: three", "http://w.test/"]) == "b").then_some(())
    });

    // The columns and the older version.
    let shown = lab.kubectl(&["get", "gateway", "web", "--no-headers"]);
    let columns: Vec<&str> = shown.out.split_whitespace().collect();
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
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "cert"}, "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": pair.cert.pem(), "tls.key": pair.signing_key.serialize_pem()},
    });
    lab.apply(&secret.to_string());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("crt");
    std::fs::write(&path, pair.cert.pem()).unwrap();
    let path = path.to_string_lossy();
    until("the certificate is used", || {
        (get(
            lab,
            "172.30.0.11",
            &["--cacert", &path, "--no-insecure", "https://w.test/"],
        ) == "a")
            .then_some(())
    });
}
