//! The certificates that Ingresses and Gateways request, and those that were issued.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::DynamicObject;
use svcnet_model::acme;
use svcnet_model::ingress_names;
use svcnet_model::read::gateway::{Gateway, Listener, TlsMode};
use svcnet_model::read::{config_map, ingress};
use svcnet_model::types::ObjectKey;
use svcnet_model::wellknown::GROUP_GATEWAY;
use svcnet_names::{Claimant, Holders, Kind, Refusal, Tracker};
use svcnet_runtime::controller::{Events, changes};
use svcnet_runtime::{Change, Index, Informers, ResourceName, Scope, WholeObject};

use crate::certificate::Certificate;
use crate::classes::{Class, Classes};
use crate::config::{Config, HOSTS_MAX};
use crate::dns::{self, Provider};
use crate::domains::{Denial, Hosts, Policy, is_below_wildcard, validated_name};
use crate::secret::{CERT_MANAGER, LABEL_MANAGED, Secret};

const CORRECT_OBJECT: &str = "correct it, or remove the annotation kubernetes.io/tls-acme";

pub(crate) enum Event {
    Ingress(Change<Ingress>),
    Gateway(Change<DynamicObject>),
    Secret(Change<WholeObject>),
    IngressClass(Change<IngressClass>),
    GatewayClass(Change<DynamicObject>),
    Names(svcnet_names::Event),
    DnsSecret(Change<WholeObject>),
    ConfigMap(Change<DynamicObject>),
}

#[derive(Default)]
pub(crate) struct View {
    ingresses: Index<Requester>,
    gateways: Index<Requester>,
    classes: Classes,
    names: Tracker,
    pub(crate) issued: Index<Certificate>,
    /// It is watched only if DNS-01 is enabled.
    dns_secret: Index<DnsSecret>,
    /// The ConfigMap, if it makes the wildcard certificate the default. It is watched only if there is one.
    announcement: Index<()>,
}

/// The Secret of the DNS provider.
#[derive(PartialEq)]
pub(crate) struct DnsSecret {
    /// The last valid settings.
    pub(crate) provider: Option<Arc<Provider>>,
    /// Why the current settings are invalid.
    pub(crate) error: Option<String>,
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
    pub(crate) remedy: &'static str,
    /// The hosts that get no certificate, if the reason concerns some in particular.
    pub(crate) hosts: Hosts,
}

/// Why the hosts of one Secret get no certificate.
enum HostError {
    /// A claim is not recorded yet.
    Pending,
    Refused(String),
    /// The administrator's settings exclude this host.
    Denied(String, Denial),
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
    /// The subset of `hosts` that is validated by DNS-01.
    pub(crate) dns_hosts: Hosts,
    /// The first object that requests it, which Events and problems refer to.
    pub(crate) object_ref: ObjectReference,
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

fn one_object(kind: &'static str, plural: &'static str, key: &ObjectKey) -> Scope {
    Scope {
        namespace: Some(key.namespace.clone()),
        fields: Some(format!("metadata.name={}", key.name)),
        ..scope("", kind, plural)
    }
}

fn config_map_key() -> ObjectKey {
    ObjectKey::new(ingress_names::NAMESPACE, acme::CONFIG_MAP)
}

pub(crate) fn subscribe(informers: &Informers, config: &Config) -> Events<Event> {
    let secrets = Scope {
        labels: Some(format!("{LABEL_MANAGED}=true")),
        ..scope("", "Secret", "secrets")
    };

    let gateways = scope(GROUP_GATEWAY, "Gateway", "gateways");
    let gateway_classes = scope(GROUP_GATEWAY, "GatewayClass", "gatewayclasses");

    let mut events = Events::from_iter([
        changes(informers, Scope::default(), Event::Ingress),
        changes(informers, gateways, Event::Gateway),
        changes(informers, secrets, Event::Secret),
        changes(informers, Scope::default(), Event::IngressClass),
        changes(informers, gateway_classes, Event::GatewayClass),
        Tracker::subscribe(informers).map(Event::Names).boxed(),
    ]);

    if config.uses_dns() {
        let secret = one_object("Secret", "secrets", &dns::secret_key());
        events.push(changes(informers, secret, Event::DnsSecret));
    }
    if !config.wildcard_hosts.is_empty() {
        let map = one_object("ConfigMap", "configmaps", &config_map_key());
        events.push(changes(informers, map, Event::ConfigMap));
    }
    events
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
            // These two lists may be empty, and still have to cause a pass.
            Event::DnsSecret(change) => {
                self.dns_secret.take_with(change, DnsSecret::of);
                return true;
            }
            Event::ConfigMap(change) => {
                self.announcement.take(change, announcement);
                return self.lacks_announcement();
            }
        };
        changes > 0 || !was_synced
    }

    pub(crate) fn dns_secret(&self) -> Option<&DnsSecret> {
        self.dns_secret.get(&dns::secret_key())
    }

    pub(crate) fn dns_provider(&self) -> Option<&Arc<Provider>> {
        self.dns_secret()?.provider.as_ref()
    }

    /// Whether the ConfigMap has to be written, so that ingresses use the wildcard certificate.
    pub(crate) fn lacks_announcement(&self) -> bool {
        self.announcement.is_synced() && self.announcement.is_empty()
    }

    /// `None` until all lists have arrived and the claims to host names are recorded.
    pub(crate) fn requests(&mut self, config: &Config) -> Option<Requests> {
        if !self.is_synced() || (config.uses_dns() && !self.dns_secret.is_synced()) {
            return None;
        }

        let holders = self.names.update();
        if !holders.is_recorded() {
            return None;
        }

        let mut requests = self.entitled_requests(&config.policy, |host, claimant| {
            check_host(&holders, host, claimant)
        });
        if !config.wildcard_hosts.is_empty() {
            requests.add_wildcard(&config.wildcard_hosts);
        }
        Some(requests)
    }

    fn entitled_requests(
        &self,
        policy: &Policy,
        check: impl Fn(&str, &Claimant) -> Result<(), HostError>,
    ) -> Requests {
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
                let checked = hosts.iter().try_for_each(|host| {
                    policy
                        .check(&key.namespace, host)
                        .map_err(|denial| HostError::Denied(host.clone(), denial))?;
                    check(host, &claimant)
                });

                match checked.and_then(|()| requests.add(&secret, hosts, object_ref, policy)) {
                    Ok(()) => {}
                    Err(HostError::Pending) => {
                        pending.insert(secret);
                    }
                    Err(HostError::Refused(reason)) => {
                        requests.skip_secret(object_ref, name, hosts, &reason, CORRECT_OBJECT);
                    }
                    Err(HostError::Denied(host, Denial::NotGranted)) => {
                        let reason = format!("the namespace {} may not order {host}", key.namespace);
                        let remedy = "use another host, or add NAMESPACE=DOMAIN to the servers' --acme-allow";
                        requests.skip_secret(object_ref, name, hosts, &reason, remedy);
                    }
                    Err(HostError::Denied(host, Denial::WildcardWithoutDns)) => {
                        let reason = format!("HTTP-01 cannot validate the wildcard {host}");
                        let remedy = "list each host, or add the domain to the servers' --acme-dns-domains";
                        requests.skip_secret(object_ref, name, hosts, &reason, remedy);
                    }
                }
            }
        }

        // Wait for all objects that share a Secret, or its certificate would be ordered twice.
        requests.by_secret.retain(|secret, _| !pending.contains(secret));
        for request in requests.by_secret.values_mut() {
            request.drop_redundant_hosts();
        }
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

fn announcement(map: &DynamicObject) -> Option<()> {
    if config_map::entry(&map.data, acme::KEY_WILDCARD).is_empty() {
        return None;
    }
    Some(())
}

impl DnsSecret {
    fn of(object: &WholeObject, previous: Option<&Self>) -> Option<Self> {
        let parsed = match Secret::from_object(object) {
            Some(secret) => Provider::parse(&secret),
            None => Err(anyhow::anyhow!("it cannot be decoded")),
        };

        Some(match parsed {
            Ok(provider) => Self {
                provider: Some(Arc::new(provider)),
                error: None,
            },
            Err(error) => Self {
                provider: previous.and_then(|previous| previous.provider.clone()),
                error: Some(format!("{error:#}")),
            },
        })
    }
}

impl Request {
    /// Let's Encrypt refuses an order in which a wildcard matches another host.
    fn drop_redundant_hosts(&mut self) {
        let all = self.hosts.clone();
        self.hosts.retain(|host| !is_below_wildcard(host, &all));
        self.dns_hosts.retain(|host| !is_below_wildcard(host, &all));
    }
}

impl Requests {
    /// Fails if the Secret would have too many hosts. Earlier objects keep their certificate.
    fn add(
        &mut self,
        secret: &ObjectKey,
        hosts: &Hosts,
        object_ref: &ObjectReference,
        policy: &Policy,
    ) -> Result<(), HostError> {
        if *secret == acme::wildcard_secret() {
            return Err(HostError::Refused(
                "it is reserved for --acme-wildcard".to_string(),
            ));
        }

        let count = match self.by_secret.get(secret) {
            Some(request) => request.hosts.union(hosts).count(),
            None => hosts.len(),
        };
        if count > HOSTS_MAX {
            return Err(HostError::Refused(format!(
                "it would have {count} hosts, and the limit is {HOSTS_MAX}: use several Secrets"
            )));
        }

        let request = self.by_secret.entry(secret.clone()).or_insert_with(|| Request {
            hosts: Hosts::new(),
            dns_hosts: Hosts::new(),
            object_ref: object_ref.clone(),
        });
        for host in hosts {
            request.hosts.insert(host.clone());
            if policy.uses_dns(host) {
                request.dns_hosts.insert(host.clone());
            }
        }
        Ok(())
    }

    /// Adds the certificate of `--acme-wildcard`. It is the administrator's, and needs no claim or grant.
    fn add_wildcard(&mut self, hosts: &Hosts) {
        let secret = acme::wildcard_secret();
        let mut request = Request {
            hosts: hosts.clone(),
            dns_hosts: hosts.clone(),
            object_ref: secret_reference(&secret),
        };
        request.drop_redundant_hosts();
        self.by_secret.insert(secret, request);
    }

    fn skip(&mut self, object_ref: &ObjectReference, reason: String) {
        self.skipped.push(SkippedRequest {
            object_ref: object_ref.clone(),
            reason,
            remedy: CORRECT_OBJECT,
            hosts: Hosts::new(),
        });
    }

    fn skip_secret(
        &mut self,
        object_ref: &ObjectReference,
        secret: &str,
        hosts: &Hosts,
        reason: &str,
        remedy: &'static str,
    ) {
        self.skipped.push(SkippedRequest {
            object_ref: object_ref.clone(),
            reason: format!("no certificate for the Secret {secret}: {reason}"),
            remedy,
            hosts: hosts.iter().take(HOSTS_MAX).cloned().collect(),
        });
    }
}

pub(crate) fn secret_reference(key: &ObjectKey) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_string()),
        kind: Some("Secret".to_string()),
        namespace: Some(key.namespace.clone()),
        name: Some(key.name.clone()),
        ..ObjectReference::default()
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
        let reason = if hosts.is_empty() || secret.is_empty() {
            "it needs both a host and the name of a Secret"
        } else if !hosts
            .iter()
            .all(|host| svcnet_names::is_host(validated_name(host)))
        {
            "it has an invalid host name"
        } else {
            self.secrets.entry(secret.to_string()).or_default().extend(hosts);
            return;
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

#[cfg(test)]
mod tests;
