//! The certificates that Ingresses and Gateways request, and those that were issued.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use svcnet_model::acme;
use svcnet_model::read::gateway::{Gateway, Listener, TlsMode};
use svcnet_model::read::ingress;
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::GROUP_GATEWAY;
use svcnet_names::{Claimant, Holders, Kind, Refusal, Tracker};
use svcnet_runtime::controller::{Events, changes};
use svcnet_runtime::{Change, Index, Informers, ResourceName, Scope, WholeObject};
use x509_parser::extensions::GeneralName;

use crate::classes::{Class, Classes};
use crate::secret::{CERT_MANAGER, LABEL_MANAGED, Secret};

/// Let's Encrypt's limit for one certificate.
const HOSTS_MAX: usize = 100;

pub(crate) type Hosts = BTreeSet<String>;

pub(crate) enum Event {
    Ingress(Change<Ingress>),
    Gateway(Change<DynamicObject>),
    Secret(Change<WholeObject>),
    IngressClass(Change<IngressClass>),
    GatewayClass(Change<DynamicObject>),
    Names(svcnet_names::Event),
}

#[derive(Debug, Default)]
pub(crate) struct View {
    ingresses: Index<Requester>,
    gateways: Index<Requester>,
    classes: Classes,
    names: Tracker,
    pub(crate) issued: Index<Certificate>,
}

/// The certificate requests of all objects, limited to the hosts that each object is entitled to.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pub(crate) by_secret: BTreeMap<ObjectKey, Request>,
    pub(crate) skipped: Vec<SkippedRequest>,
}

/// A request that gets no certificate.
#[derive(Debug)]
pub(crate) struct SkippedRequest {
    pub(crate) object_ref: ObjectReference,
    pub(crate) reason: String,
}

/// Why the hosts of one Secret get no certificate.
enum HostError {
    /// A claim is not recorded yet.
    Pending,
    Refused(String),
}

/// An Ingress or a Gateway with the `kubernetes.io/tls-acme` annotation.
#[derive(Debug, PartialEq)]
struct Requester {
    object_ref: ObjectReference,
    class: Class,
    /// By name of the Secret.
    secrets: BTreeMap<String, Hosts>,
    /// The reasons why some of its TLS entries get no certificate.
    skipped: Vec<String>,
}

/// The certificate for one Secret, which several objects may share.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Request {
    pub(crate) hosts: Hosts,
    /// The first object that requests it, which Events and problems refer to.
    pub(crate) object_ref: ObjectReference,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Certificate {
    pub(crate) hosts: Hosts,
    pub(crate) server: String,
    /// Seconds since the epoch.
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
}

fn scope(group: &'static str, kind: &'static str, plural: &'static str) -> Scope {
    Scope {
        resource: Some(ResourceName {
            group,
            version: "v1",
            kind,
            plural,
        }),
        ..Scope::default()
    }
}

pub(crate) fn subscribe(informers: &Informers) -> Events<Event> {
    let secrets = Scope {
        labels: Some(format!("{LABEL_MANAGED}=true")),
        ..scope("", "Secret", "secrets")
    };

    let gateways = scope(GROUP_GATEWAY, "Gateway", "gateways");
    let gateway_classes = scope(GROUP_GATEWAY, "GatewayClass", "gatewayclasses");

    Events::from_iter([
        changes(informers, Scope::default(), Event::Ingress),
        changes(informers, gateways, Event::Gateway),
        changes(informers, secrets, Event::Secret),
        changes(informers, Scope::default(), Event::IngressClass),
        changes(informers, gateway_classes, Event::GatewayClass),
        Tracker::subscribe(informers).map(Event::Names).boxed(),
    ])
}

impl View {
    fn is_synced(&self) -> bool {
        self.ingresses.is_synced()
            && self.gateways.is_synced()
            && self.issued.is_synced()
            && self.classes.is_synced()
            && self.names.is_synced()
    }

    /// Returns whether anything has changed, or a list has arrived.
    pub(crate) fn observe(&mut self, event: Event) -> bool {
        let was_synced = self.is_synced();
        let changes = match event {
            Event::Ingress(change) => self.ingresses.take(change, Requester::of_ingress).len(),
            Event::Gateway(change) => self.gateways.take(change, Requester::of_gateway).len(),
            Event::Secret(change) => self
                .issued
                .take(change, |secret| Certificate::of(&Secret::from_object(secret)?))
                .len(),
            Event::IngressClass(change) => self.classes.observe_ingress_classes(change),
            Event::GatewayClass(change) => self.classes.observe_gateway_classes(change),
            Event::Names(event) => return self.names.observe(event) || !was_synced,
        };
        changes > 0 || !was_synced
    }

    /// `None` until all lists have arrived and the claims to host names are recorded.
    pub(crate) fn requests(&mut self) -> Option<Requests> {
        if !self.is_synced() {
            return None;
        }

        let holders = self.names.update();
        if !holders.is_recorded() {
            return None;
        }
        Some(self.entitled_requests(|host, claimant| check_host(&holders, host, claimant)))
    }

    fn entitled_requests(&self, check: impl Fn(&str, &Claimant) -> Result<(), HostError>) -> Requests {
        let ingresses = self.ingresses.iter().map(|entry| (Kind::Ingress, entry));
        let gateways = self.gateways.iter().map(|entry| (Kind::Gateway, entry));

        let mut requests = Requests::default();
        let mut pending = BTreeSet::new();

        for (kind, (key, requester)) in ingresses.chain(gateways) {
            let object_ref = &requester.object_ref;
            if !self.classes.is_served(&requester.class) {
                requests.skip(object_ref, "svcnet does not serve its class".to_string());
                continue;
            }
            for reason in &requester.skipped {
                requests.skip(object_ref, reason.clone());
            }

            let claimant = Claimant::new(kind, key.clone());
            for (name, hosts) in &requester.secrets {
                let secret = ObjectKey::new(key.namespace.as_str(), name);
                match hosts.iter().try_for_each(|host| check(host, &claimant)) {
                    Ok(()) => requests.add(secret, hosts, object_ref),
                    Err(HostError::Pending) => {
                        pending.insert(secret);
                    }
                    Err(HostError::Refused(reason)) => {
                        requests.skip(
                            object_ref,
                            format!("no certificate for the Secret {name}: {reason}"),
                        );
                    }
                }
            }
        }

        // Wait for all objects that share a Secret, or its certificate would be ordered twice.
        requests.by_secret.retain(|secret, _| !pending.contains(secret));
        requests
    }
}

fn check_host(holders: &Holders, host: &str, claimant: &Claimant) -> Result<(), HostError> {
    holders
        .check_certificate(host, claimant)
        .map_err(|refusal| match refusal {
            Refusal::HeldBy(holder) => HostError::Refused(format!(
                "the host {host} is held by {holder}, which claimed it first"
            )),
            Refusal::Limit(limit) => {
                HostError::Refused(format!("the host {host} cannot be claimed: {limit}"))
            }
            _ => HostError::Pending,
        })
}

impl Requests {
    fn add(&mut self, secret: ObjectKey, hosts: &Hosts, object_ref: &ObjectReference) {
        let request = self.by_secret.entry(secret).or_insert_with(|| Request {
            hosts: Hosts::new(),
            object_ref: object_ref.clone(),
        });
        request.hosts.extend(hosts.iter().cloned());
    }

    fn skip(&mut self, object_ref: &ObjectReference, reason: String) {
        self.skipped.push(SkippedRequest {
            object_ref: object_ref.clone(),
            reason,
        });
    }
}

impl Requester {
    fn new(meta: &ObjectMeta, api_version: String, kind: &str, class: Class) -> Option<Self> {
        let annotations = meta.annotations.as_ref()?;
        let is_delegated = CERT_MANAGER.iter().any(|name| annotations.contains_key(*name));
        if !acme::is_requested(meta) || is_delegated || meta.deletion_timestamp.is_some() {
            return None;
        }

        Some(Self {
            object_ref: ObjectReference {
                api_version: Some(api_version),
                kind: Some(kind.to_string()),
                namespace: meta.namespace.clone(),
                name: meta.name.clone(),
                uid: meta.uid.clone(),
                ..ObjectReference::default()
            },
            class,
            secrets: BTreeMap::new(),
            skipped: Vec::new(),
        })
    }

    fn of_ingress(object: &Ingress) -> Option<Self> {
        // An Ingress without a spec requests nothing.
        object.spec.as_ref()?;
        let mut requester = Self::new(
            &object.metadata,
            "networking.k8s.io/v1".to_string(),
            "Ingress",
            Class::Ingress(ingress::class(object)),
        )?;

        for (index, tls) in ingress::tls(object).enumerate() {
            let hosts = tls.hosts.iter().map(String::as_str);
            requester.add(
                &format!("spec.tls[{index}]"),
                tls.secret.unwrap_or_default(),
                hosts,
            );
        }

        Some(requester.skip_if_empty("spec.tls is empty: list the hosts and a secretName there"))
    }

    fn of_gateway(object: &DynamicObject) -> Option<Self> {
        let gateway = Gateway::new(&object.metadata, &object.data);
        let mut requester = Self::new(
            &object.metadata,
            format!("{GROUP_GATEWAY}/v1"),
            "Gateway",
            Class::Gateway(gateway.class_name().to_string()),
        )?;

        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        for (index, listener) in gateway.listeners().enumerate() {
            requester.add_listener(&format!("spec.listeners[{index}]"), listener, namespace);
        }

        Some(requester.skip_if_empty("no listener has tls.certificateRefs: add one, with a hostname"))
    }

    fn add_listener(&mut self, path: &str, listener: Listener<'_>, namespace: &str) {
        if listener.tls_mode() == Some(TlsMode::Passthrough) {
            return;
        }
        let Some(secret) = listener.certificates().next() else {
            return;
        };

        // A ReferenceGrant allows reading a Secret, not writing it.
        if secret.namespace != namespace || !secret.is("", "Secret") {
            self.skipped.push(format!(
                "{path}: the certificate must be a Secret in the Gateway's namespace"
            ));
            return;
        }

        self.add(path, secret.name, listener.hostname().into_iter());
    }

    fn add<'a>(&mut self, path: &str, secret: &str, hosts: impl Iterator<Item = &'a str>) {
        let hosts: Hosts = hosts.map(str::to_ascii_lowercase).collect();

        // A certificate for only some of the hosts would be served for all of them.
        let reason = match hosts.iter().find(|host| host.contains('*')) {
            Some(wildcard) => format!("HTTP-01 cannot validate the wildcard {wildcard}: list each host"),
            None if hosts.is_empty() || secret.is_empty() => {
                "it needs both a host and the name of a Secret".to_string()
            }
            None if !hosts.iter().all(|host| svcnet_names::is_host(host)) => {
                "it has an invalid host name".to_string()
            }
            None if hosts.len() > HOSTS_MAX => {
                format!("it has more than {HOSTS_MAX} hosts: use several Secrets")
            }
            None => {
                self.secrets.entry(secret.to_string()).or_default().extend(hosts);
                return;
            }
        };

        self.skipped.push(format!("{path}: {reason}"));
    }

    fn skip_if_empty(mut self, reason: &str) -> Self {
        if self.secrets.is_empty() && self.skipped.is_empty() {
            self.skipped.push(reason.to_string());
        }
        self
    }
}

impl Certificate {
    /// `None` for a Secret that svcnet does not manage, or whose content is damaged.
    pub(crate) fn of(secret: &Secret) -> Option<Self> {
        if !secret.is_managed() || !secret.has_private_key() {
            return None;
        }

        let der = CertificateDer::from_pem_slice(&secret.chain()).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
        let extension = certificate.subject_alternative_name().ok()??;

        let mut hosts = Hosts::new();
        for name in &extension.value.general_names {
            if let GeneralName::DNSName(host) = name {
                hosts.insert(host.to_ascii_lowercase());
            }
        }

        Some(Self {
            hosts,
            server: secret.server().to_string(),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};
    use svcnet_model::acme::ANNOTATION_REQUEST;

    use super::*;

    fn annotated_meta(name: &str) -> Value {
        json!({
            "namespace": "a",
            "name": name,
            "annotations": {ANNOTATION_REQUEST: "true"},
        })
    }

    fn listener(secret: Value) -> Value {
        json!({"hostname": "b.test", "tls": {"certificateRefs": [secret]}})
    }

    fn view_with_classes() -> View {
        let mut view = View::default();
        for (name, controller) in [
            ("nginx", "k8s.io/ingress-nginx"),
            ("private", "k8s.io/internal-ingress-nginx"),
            ("traefik", "traefik.io/ingress-controller"),
        ] {
            let class = json!({
                "metadata": {"name": name},
                "spec": {"controller": controller},
            });
            view.observe(Event::IngressClass(Change::Apply(Arc::new(
                from_value(class).unwrap(),
            ))));
        }

        let class = json!({
            "metadata": {"name": "svcnet"},
            "spec": {"controllerName": "svcnet.io/gateway"},
        });
        view.observe(Event::GatewayClass(Change::Apply(Arc::new(
            from_value(class).unwrap(),
        ))));
        view
    }

    #[test]
    fn other_classes_and_hosts_of_others_get_no_certificate() {
        let mut view = view_with_classes();
        for (name, class) in [
            ("held", "nginx"),
            ("missing", "missing"),
            ("own", "nginx"),
            ("pending", "nginx"),
            ("private", "private"),
            ("traefik", "traefik"),
        ] {
            let ingress = json!({
                "metadata": annotated_meta(name),
                "spec": {
                    "ingressClassName": class,
                    "tls": [{"hosts": ["a.test", name], "secretName": name}],
                },
            });
            view.observe(Event::Ingress(Change::Apply(Arc::new(
                from_value(ingress).unwrap(),
            ))));
        }

        let requests = view.entitled_requests(|host, _| match host {
            "held" => Err(HostError::Refused(String::new())),
            "pending" => Err(HostError::Pending),
            _ => Ok(()),
        });

        assert_eq!(
            Vec::from_iter(requests.by_secret.keys()),
            [&ObjectKey::new("a", "own")]
        );
        let skipped = requests
            .skipped
            .iter()
            .filter_map(|request| request.object_ref.name.as_deref());
        assert_eq!(Vec::from_iter(skipped), ["held", "missing", "private", "traefik"]);
    }

    #[test]
    fn a_secret_of_another_group_gets_no_certificate() {
        let listeners = [("core", ""), ("foreign", "example.com")].map(|(name, group)| {
            let secret = json!({"group": group, "kind": "Secret", "name": name});
            json!({"hostname": "a.test", "tls": {"certificateRefs": [secret]}})
        });
        let gateway = json!({
            "metadata": annotated_meta("gw"),
            "spec": {"gatewayClassName": "svcnet", "listeners": listeners},
        });

        let requester = Requester::of_gateway(&from_value(gateway).unwrap()).unwrap();

        assert_eq!(Vec::from_iter(requester.secrets.keys()), ["core"]);
        assert_eq!(
            requester.skipped,
            ["spec.listeners[1]: the certificate must be a Secret in the Gateway's namespace"]
        );
    }

    #[test]
    fn objects_share_a_secret_and_impossible_requests_are_reported() {
        let tls = json!([
            {"hosts": ["a.test"], "secretName": "shared"},
            {"hosts": ["*.a.test"], "secretName": "wild"},
        ]);
        let ingress = json!({
            "metadata": annotated_meta("web"),
            "spec": {"ingressClassName": "nginx", "tls": tls},
        });

        let mut delegated = json!({
            "metadata": annotated_meta("other"),
            "spec": {"tls": [{"hosts": ["c.test"], "secretName": "c"}]},
        });
        delegated["metadata"]["annotations"]["cert-manager.io/issuer"] = "ca".into();

        let listeners = [
            listener(json!({"name": "shared"})),
            listener(json!({"name": "x", "namespace": "kube-system"})),
        ];
        let gateway = json!({
            "metadata": annotated_meta("gw"),
            "spec": {"gatewayClassName": "svcnet", "listeners": listeners},
        });

        let mut view = view_with_classes();
        view.observe(Event::Ingress(Change::Reset(
            [ingress, delegated]
                .map(|object| Arc::new(from_value(object).unwrap()))
                .into(),
        )));
        view.observe(Event::Gateway(Change::Apply(Arc::new(
            from_value(gateway).unwrap(),
        ))));

        let Requests {
            by_secret: requests,
            skipped,
        } = view.entitled_requests(|_, _| Ok(()));
        assert_eq!(Vec::from_iter(requests.keys()), [&ObjectKey::new("a", "shared")]);
        assert_eq!(
            Vec::from_iter(requests.values().flat_map(|request| &request.hosts)),
            ["a.test", "b.test"]
        );

        let paths = skipped
            .iter()
            .map(|request| request.reason.split(':').next().unwrap());
        assert_eq!(Vec::from_iter(paths), ["spec.tls[1]", "spec.listeners[1]"]);
    }
}
