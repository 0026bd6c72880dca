//! Missing certificates, and their issuers.

use serde_json::{Value, json};

use super::world::World;
use crate::catalogue::FindingId::*;

fn with_ingress_annotation(annotation: &str, value: &str) -> World {
    World::healthy()
        .with("/ingresses/0/metadata/annotations", json!({annotation: value}))
        .with("/definitions", json!([]))
}

fn without_secret(world: World) -> World {
    let text =
        "Ingress default/shop: Secret shop: it does not exist. To create it: kubectl create secret tls";
    world.with(
        "/n1/roles/ingress",
        json!({"ready": true, "facts": {"certificateProblems": [text]}}),
    )
}

fn with_cert_manager_issuer() -> World {
    with_ingress_annotation("cert-manager.io/cluster-issuer", "ca")
}

fn with_acme_request() -> World {
    without_secret(with_ingress_annotation("kubernetes.io/tls-acme", "true"))
}

fn with_acme_problem(id: &str) -> World {
    let problem = json!({"id": id, "kind": "Ingress", "name": "default/shop", "cause": "", "remedy": ""});
    with_acme_request().with(
        "/n1/roles/acme",
        json!({"ready": true, "facts": {"feature": {"problems": [problem]}}}),
    )
}

#[test]
fn a_certificate_with_an_issuer_is_not_created_by_hand() {
    without_secret(World::healthy()).assert_findings(&[CertificateUnusable], "create secret tls");

    let installed = json!({"metadata": {"name": "certificates.cert-manager.io"}});
    with_cert_manager_issuer().assert_findings(&[CertManagerMissing], "orders and renews nothing");
    with_cert_manager_issuer()
        .with("/definitions", Value::Null)
        .assert_findings(&[], "");
    without_secret(with_cert_manager_issuer())
        .assert_findings(&[CertificateUnusable], "cert-manager is not installed");
    without_secret(with_cert_manager_issuer().with("/definitions/-", installed))
        .assert_findings(&[CertificateUnusable], "describe certificates");

    with_acme_request().assert_findings(&[CertificateUnusable], "needs a server with --acme-email");

    let found = with_acme_problem("AcmeOrderFailed")
        .assert_findings(&[CertificateUnusable, AcmeOrderFailed], "its order fails");
    assert!(!found[0].text.contains("create secret"), "{found:?}");
    with_acme_problem("AcmeSkipped")
        .assert_findings(&[CertificateUnusable, AcmeSkipped], "create secret tls");
}
