//! The steps of requests, as `svcnet why` prints them.

use svcnet_ingress::inspect::explain::explain;

use crate::cluster::Cluster;

fn explain_request(cluster: &Cluster, url: &str, client: Option<&str>) -> String {
    let client = client.map(|client| client.parse().unwrap());
    let explanation = explain(&cluster.view, url, client, &|_| None).unwrap();
    format!("{explanation}arrives: {}", explanation.arrives)
}

#[test]
fn each_step_of_a_request_is_shown() {
    let mut cluster = Cluster::new();
    let annotations = [
        ("rewrite-target", "/$1"),
        ("whitelist-source-range", "10.0.0.0/8"),
        ("server-snippet", "x"),
    ];
    cluster.ingress("w", &annotations, &["w.test ImplementationSpecific /api/(.*) a"]);
    cluster.ingress(
        "old",
        &[("kubernetes.io/ingress.class", "traefik")],
        &["old.test Prefix / a"],
    );
    assert_eq!(
        explain_request(&cluster, "https://w.test/api/x?y", None),
        "\
the default certificate: no tls entry has a certificate for this host
Ingress default/w: w.test/api/(.*)
  server-snippet: refused: missing semicolon after `x`
only for clients in 10.0.0.0/8
Service default/a:80: 10.244.0.1:8080
forwarded as /x?y
arrives: true"
    );

    let refused = explain_request(&cluster, "http://w.test/api/", Some("192.0.2.1"));
    assert!(
        refused.ends_with("responds 403 Forbidden: 192.0.2.1 is outside the source ranges\narrives: false"),
        "{refused}"
    );

    for (url, step) in [
        (
            "http://wa.test/",
            "no Ingress matches the host wa.test; similar: w.test",
        ),
        ("http://else.example/", "no Ingress matches the host else.example"),
        ("http://w.test/x", "the host has only the paths /api/(.*)"),
        (
            "http://old.test/",
            "Ingress default/old matches the host, but its class traefik belongs to another controller",
        ),
    ] {
        let output = explain_request(&cluster, url, None);
        assert_eq!(output.lines().next(), Some(step));
        assert!(
            output.contains("\nresponds 404 Not Found: ") && output.ends_with("arrives: false"),
            "{output}"
        );
    }

    assert!(explain(&cluster.view, "w.test:80", None, &|_| None).is_err());

    let class = svcnet_model::types::ObjectKey::new("", "nginx");
    let key = svcnet_model::types::ObjectKey::new("default", "w");
    let mut ingress = cluster.view.ingresses.get(&key).unwrap().clone();
    ingress.class = svcnet_ingress::view::ClassName::Spec("nginx".to_string());
    cluster.view.ingresses.set(key, Some(ingress));
    cluster.view.classes.set(class, None);
    let output = explain_request(&cluster, "http://w.test/", None);
    assert!(output.contains("its class nginx does not exist"), "{output}");
}

fn deny_all(_: std::net::SocketAddr) -> Option<String> {
    Some("denied by NetworkPolicy default/p".to_string())
}

#[test]
fn denied_endpoints_are_named() {
    let mut cluster = Cluster::new();
    cluster.ingress("w", &[], &["w.test Prefix / a"]);
    let explanation = explain(&cluster.view, "http://w.test/", None, &deny_all).unwrap();
    assert_eq!(
        explanation.steps[2..],
        [
            "10.244.0.1:8080: denied by NetworkPolicy default/p",
            "responds 503 Service Unavailable: NetworkPolicies deny connections from the ingress to all endpoints"
        ]
    );
    assert!(!explanation.arrives);
}
