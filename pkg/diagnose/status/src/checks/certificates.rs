//! Certificates that an issuer should provide. Creating their Secret by hand would hide the issuer's problem,
//! and svcnet would never renew it.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use svcnet_model::acme::{self, ANNOTATION_REQUEST};
use svcnet_model::read::gateway::{Gateway, Listener};
use svcnet_model::read::ingress;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::component;

use crate::catalogue::FindingId as Id;
use crate::cluster_view::ClusterView;
use crate::finding::{Finding, ObjectRef, Remedy};

/// The annotations that request a certificate from cert-manager. They take precedence over
/// [`ANNOTATION_REQUEST`].
const CERT_MANAGER_ANNOTATIONS: [&str; 2] = ["cert-manager.io/cluster-issuer", "cert-manager.io/issuer"];
const CERT_MANAGER_DEFINITION: &str = "certificates.cert-manager.io";
const INSTALL_REMEDY: &str = "install cert-manager, or replace the annotation with kubernetes.io/tls-acme: \
                              \"true\" and start the server with --acme-email";

/// An Ingress or a Gateway that refers to TLS Secrets.
struct TlsUser<'a> {
    object: ObjectRef,
    key: ObjectKey,
    secrets: BTreeSet<&'a str>,
    issuer: Option<Issuer>,
}

#[derive(Clone, Copy)]
enum Issuer {
    Acme,
    /// cert-manager, with the annotation that requests it.
    CertManager(&'static str),
}

/// Replaces the remedies of certificates that have an issuer, and reports annotations that nothing reads.
pub(super) fn explain(view: &ClusterView, found: &mut Vec<Finding>) {
    let users = tls_users(view);
    let mut explained = BTreeSet::new();

    for index in 0..found.len() {
        let finding = &found[index];
        if finding.id == Id::CertificateUnusable
            && let Some(requester) = requester(&users, finding)
            && let Some(with_remedy) = with_issuer(view, finding, requester, found)
        {
            explained.insert(&requester.object);
            found[index] = with_remedy;
        }
    }

    for user in users.iter().filter(|user| !explained.contains(&user.object)) {
        if let Some(Issuer::CertManager(annotation)) = user.issuer
            && is_cert_manager_missing(view)
        {
            let cause = format!(
                "{} {}: {}",
                user.object.kind,
                user.key,
                ignored_annotation(annotation)
            );
            found.push(
                Finding::new(Id::CertManagerMissing, user.object.clone(), cause).remedy(INSTALL_REMEDY),
            );
        }
    }
}

/// The object that requests the certificate of a finding: its own, or one with the same Secrets.
fn requester<'a>(users: &'a [TlsUser<'a>], finding: &Finding) -> Option<&'a TlsUser<'a>> {
    let own = users.iter().find(|user| user.object == finding.object)?;
    if own.issuer.is_some() {
        return Some(own);
    }

    users.iter().find(|other| {
        other.issuer.is_some()
            && other.key.namespace == own.key.namespace
            && !own.secrets.is_empty()
            && own.secrets.is_subset(&other.secrets)
    })
}

/// Rewrites a finding with a remedy that fits the issuer. Returns `None` if the issuer has declined the
/// request, so that the user must provide the Secret.
fn with_issuer(
    view: &ClusterView,
    finding: &Finding,
    requester: &TlsUser<'_>,
    all: &[Finding],
) -> Option<Finding> {
    let ObjectKey { namespace, name } = &requester.key;
    let events = format!(
        "kubectl -n {namespace} events --for {}/{name}",
        requester.object.kind.to_lowercase()
    );
    let mut cause = finding.cause.clone();

    let remedy = match requester.issuer? {
        Issuer::CertManager(annotation) if is_cert_manager_missing(view) => {
            cause = format!("{cause}; {}", ignored_annotation(annotation));
            INSTALL_REMEDY.into()
        }
        Issuer::CertManager(_) => Remedy::with_command(
            "find out why cert-manager has not issued it",
            format!("kubectl -n {namespace} describe certificates"),
        ),
        Issuer::Acme if requester.has_finding(all, Id::AcmeOrderFailed) => {
            "its order fails: see the finding AcmeOrderFailed".into()
        }
        Issuer::Acme if requester.has_finding(all, Id::AcmeSkipped) => return None,
        Issuer::Acme
            if view
                .received_reports()
                .any(|(_, report)| report.roles.contains_key(component::ACME)) =>
        {
            Remedy::with_command("wait for svcnet's order", events)
        }
        // A server without an agent sends no report.
        Issuer::Acme => {
            let advice = format!("{ANNOTATION_REQUEST} needs a server with --acme-email. If it has one");
            Remedy::with_command(&advice, events)
        }
    };

    Some(Finding::new(finding.id, finding.object.clone(), cause).remedy(remedy))
}

fn ignored_annotation(annotation: &str) -> String {
    format!("the annotation {annotation} orders and renews nothing, because cert-manager is not installed")
}

fn is_cert_manager_missing(view: &ClusterView) -> bool {
    let Some(definitions) = &view.inventory.extensions.definitions else {
        return false;
    };
    definitions
        .iter()
        .all(|definition| definition.metadata.name != CERT_MANAGER_DEFINITION)
}

fn tls_users(view: &ClusterView) -> Vec<TlsUser<'_>> {
    let mut users = Vec::new();
    for object in &view.routing.ingresses {
        let secrets = ingress::tls(object).filter_map(|tls| tls.secret).collect();
        users.push(TlsUser::new("Ingress", &object.metadata, secrets));
    }

    for object in view.routing.gateways.iter().flatten() {
        let secrets = gateway_secrets(object);
        users.push(TlsUser::new("Gateway", &object.metadata, secrets));
    }
    users
}

/// The Secrets that an issuer may write for a Gateway: those in its own namespace.
fn gateway_secrets(object: &DynamicObject) -> BTreeSet<&str> {
    let namespace = object.metadata.namespace.as_deref().unwrap_or_default();

    Gateway::new(&object.metadata, &object.data)
        .listeners()
        .flat_map(Listener::certificates)
        .filter(|secret| secret.is("", "Secret") && secret.namespace == namespace)
        .map(|secret| secret.name)
        .collect()
}

impl<'a> TlsUser<'a> {
    fn new(kind: &str, metadata: &ObjectMeta, secrets: BTreeSet<&'a str>) -> Self {
        let key = ObjectKey::of(metadata);
        Self {
            object: ObjectRef::new(kind, &key),
            key,
            secrets,
            issuer: Issuer::of(metadata),
        }
    }

    fn has_finding(&self, findings: &[Finding], id: Id) -> bool {
        findings
            .iter()
            .any(|finding| finding.id == id && finding.object == self.object)
    }
}

impl Issuer {
    fn of(metadata: &ObjectMeta) -> Option<Self> {
        let annotations = metadata.annotations.as_ref()?;
        for name in CERT_MANAGER_ANNOTATIONS {
            if annotations.contains_key(name) {
                return Some(Self::CertManager(name));
            }
        }

        if acme::is_requested(metadata) {
            Some(Self::Acme)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_gateway_uses_only_secrets_of_its_namespace() {
        let references = json!([
            {"name": "own"},
            {"name": "remote", "namespace": "b"},
            {"name": "foreign", "group": "example.com"},
            {"name": "map", "kind": "ConfigMap"},
        ]);
        let gateway = json!({
            "metadata": {"namespace": "a", "name": "gw"},
            "spec": {"listeners": [{"tls": {"certificateRefs": references}}]},
        });
        let gateway: DynamicObject = serde_json::from_value(gateway).unwrap();

        assert_eq!(Vec::from_iter(gateway_secrets(&gateway)), ["own"]);
    }
}
