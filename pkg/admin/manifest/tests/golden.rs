//! The manifests that users apply. `UPDATE_GOLDEN=1` rewrites the files.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;

use serde_json::Value;
use svcnet_manifest::{Request, Settings, render};

fn assert_matches_golden(name: &str, request: Request) {
    let text = render(&Settings::new(request, None).unwrap()).unwrap();
    // Omit the Gateway API's definitions, which are long and come from upstream.
    let text: String = text
        .split_inclusive("---\n")
        .filter(|document| !document.contains("gateway.networking.k8s.io/bundle-version"))
        .collect();
    // The image tag contains the version.
    let text = text.replace(concat!("svcnet:", env!("CARGO_PKG_VERSION")), "svcnet:VERSION");

    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, &text).unwrap();
    }

    let golden = std::fs::read_to_string(&path).unwrap();
    assert!(
        text == golden,
        "{name} differs; UPDATE_GOLDEN=1 rewrites it:\n{text}"
    );

    for document in text.split("---\n").filter(|document| !document.is_empty()) {
        let object: Value = serde_saphyr::from_str(document).unwrap();
        assert!(
            object["kind"].is_string() && object["metadata"]["name"].is_string(),
            "{document}"
        );
    }
}

#[test]
fn everything_on_k3s() {
    let request = Request {
        distribution: "k3s".parse().ok(),
        ..Request::default()
    };
    assert_matches_golden("k3s.yaml", request);
}

#[test]
fn an_ingress_alone() {
    let request = Request {
        roles: "ingress".parse().unwrap(),
        distribution: "rke2".parse().ok(),
        ..Request::default()
    };
    assert_matches_golden("ingress.yaml", request);
}

#[test]
fn a_proxy_with_several_api_servers() {
    let request = Request {
        roles: "proxy".parse().unwrap(),
        image: "registry.example.com/svcnet:v1".parse().unwrap(),
        servers: ["https://10.0.0.1:6443", "https://10.0.0.2:6443"]
            .map(|url| url.parse().unwrap())
            .to_vec(),
        pods: "10.244.0.0/16,fd00:244::/56".parse().ok(),
        services: "10.96.0.0/12,fd00:96::/112".parse().ok(),
        ..Request::default()
    };
    assert_matches_golden("proxy.yaml", request);
}
