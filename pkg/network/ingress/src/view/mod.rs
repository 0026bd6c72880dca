//! The watched objects, reduced to what affects routes.

pub(crate) mod assumed_secrets;
pub(crate) mod backends;
pub(crate) mod entrance;
pub mod gateway;
mod ignored;
pub(crate) mod selection;
pub(crate) mod service_index;

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use k8s_openapi::api::networking::v1 as networking;
use svcnet_model::ingress_class::{
    self, CONTROLLER_ENTRANCE, CONTROLLER_INTERNAL, CONTROLLER_NGINX, CONTROLLER_SVCNET, Owner,
};
use svcnet_model::read::service::{self, TargetPort};
use svcnet_model::read::{endpoint_slice, ingress};
use svcnet_model::types::{Family, ObjectKey, Protocol};
use svcnet_runtime::Index;

use crate::nginx::annotations::{Annotations, Effect, Finding};
use crate::routing::defaults::Defaults;
use crate::routing::path::PathMatch;
use crate::routing::regex::{Regex, budget};
use crate::view::gateway::{LABEL_GATEWAY, SERVICE_PREFIX};

pub use svcnet_model::read::ingress::ClassName;

pub use crate::routing::secret::{Secret, Users};
pub use crate::routing::table::PortRef;

/// The controllers that svcnet knows. It serves the classes of all but [`SECOND_CONTROLLER`].
pub const CONTROLLERS: [&str; 3] = [CONTROLLER_NGINX, CONTROLLER_SVCNET, SECOND_CONTROLLER];
/// The usual name of a second controller, for hosts that are not public.
pub const SECOND_CONTROLLER: &str = CONTROLLER_INTERNAL;
/// The class that is served when an Ingress uses the legacy class annotation.
const ANNOTATED_CLASS: &str = "nginx";

#[derive(Debug, Clone, Default)]
pub struct View {
    pub ingresses: Index<Ingress>,
    pub classes: Index<Class>,
    pub services: Index<Service>,
    pub slices: Index<Slice>,
    pub secrets: Index<Secret>,
    /// The data of the ConfigMaps that Ingresses refer to; `None` for one that does not exist.
    pub config_maps: Index<Option<BTreeMap<String, String>>>,
    pub defaults: Defaults,
    /// `tcp-services` and `udp-services`, by the name of their ConfigMap.
    pub port_services: BTreeMap<String, BTreeMap<String, String>>,
    /// `metadata.uid` of the ConfigMap with the defaults.
    pub config_uid: String,
    pub gateway: gateway::View,
    /// The cluster domain; empty if unknown.
    pub domain: String,
    /// The Secret of `--default-ssl-certificate`.
    pub default_certificate: Option<ObjectKey>,
    /// The Service of `--default-backend-service`.
    pub default_service: Option<ObjectKey>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Ingress {
    /// Where two Ingresses claim the same path, the older one wins.
    pub created: Option<Timestamp>,
    pub class: ClassName,
    pub rules: Vec<Rule>,
    pub default_backend: Option<BackendRef>,
    pub tls: Vec<Tls>,
    pub annotations: Annotations,
    /// `status.loadBalancer`, IP addresses and host names.
    pub addresses: Vec<String>,
    pub uid: String,
}

/// A host with its paths.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// The lowercase host; empty for any host.
    pub host: String,
    pub paths: Vec<Path>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Path {
    pub path: String,
    pub kind: PathType,
    pub backend: BackendRef,
    /// The matcher is compiled once, because compiling a regex is slow.
    pub matcher: Result<PathMatch, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PathType {
    Exact,
    Prefix,
    ImplementationSpecific,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendRef {
    pub service: String,
    pub port: PortRef,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The lowercase hosts; empty for all hosts of the Ingress.
    pub hosts: Vec<String>,
    /// Empty for the default certificate.
    pub secret: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Class {
    /// The controller that is responsible: [`SECOND_CONTROLLER`] for any second installation of
    /// ingress-nginx.
    pub controller: String,
    pub is_default: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    pub external_name: Option<String>,
    pub ports: Vec<ServicePort>,
    /// Whether the Service's primary family is IPv6. A pod has an address of each family.
    pub v6: bool,
    /// `status.loadBalancer` and `spec.externalIPs`, IP addresses and host names.
    pub external: Vec<String>,
    /// Whether no pool has an address for the Service.
    pub is_refused: bool,
    /// The label with the name of the Gateway that the Service belongs to.
    pub gateway: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    /// Empty if the Service has one port.
    pub name: String,
    pub number: i32,
    pub protocol: Protocol,
    pub target: PortRef,
    /// `appProtocol` is `kubernetes.io/h2c`: HTTP/2 without TLS.
    pub h2c: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slice {
    pub service: ObjectKey,
    pub v6: bool,
    /// The target ports, by the name of the Service port.
    pub ports: BTreeMap<String, u16>,
    pub endpoints: Vec<Endpoint>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: IpAddr,
    pub ready: bool,
    /// Whether the endpoint is used while no endpoint is ready.
    pub fallback: bool,
}

impl View {
    /// Whether the Ingresses of a class are served at the default entrance.
    pub fn serves(&self, class: &ClassName) -> bool {
        if self.entrance(class).is_some() {
            return false;
        }

        match class {
            ClassName::Spec(name) => self
                .classes
                .get(&ObjectKey::new("", name))
                .is_some_and(Class::is_served),
            ClassName::Annotation(name) => name == ANNOTATED_CLASS,
            ClassName::Default if self.entrance_marked_as_default().is_some() => false,
            ClassName::Default => self
                .classes
                .iter()
                .any(|(_, class)| class.is_default && class.is_served()),
        }
    }

    /// Why an Ingress that may be meant to be private is not served, with the remedy. `None` for other
    /// classes.
    pub fn withheld(&self, class: &ClassName) -> Option<String> {
        if *class == ClassName::Default
            && let Some(name) = self.entrance_marked_as_default()
        {
            return Some(format!(
                "it has no class, and the entrance {name} serves only Ingresses that name it: set \
                 spec.ingressClassName"
            ));
        }

        if let ClassName::Spec(name) = class
            && let Some(reason) = self.misspelled_controller(name)
        {
            return Some(reason);
        }

        let mut second = self
            .classes
            .iter()
            .filter(|(_, class)| class.controller == SECOND_CONTROLLER);
        let (key, _) = match class {
            ClassName::Spec(name) => second.find(|(key, _)| key.name == *name)?,
            ClassName::Default if !self.serves(class) => second.find(|(_, class)| class.is_default)?,
            ClassName::Annotation(_) | ClassName::Default => return None,
        };
        Some(ingress_class::why_not_served(&key.name))
    }

    /// Reports a class whose controller has svcnet's prefix, but is unknown. No other program serves it.
    fn misspelled_controller(&self, name: &str) -> Option<String> {
        let controller = &self.classes.get(&ObjectKey::new("", name))?.controller;
        let is_known = [CONTROLLER_SVCNET, CONTROLLER_ENTRANCE].contains(&controller.as_str());
        if is_known || !controller.starts_with("svcnet.io/") {
            return None;
        }

        Some(format!(
            "its IngressClass {name} has the unknown controller {controller}: recreate the class with \
             {CONTROLLER_SVCNET} or {CONTROLLER_ENTRANCE}"
        ))
    }

    /// The Service that the `auth-url` of an Ingress refers to, if any.
    pub fn auth_service(&self, ingress: &Ingress) -> Option<ObjectKey> {
        let url = ingress.annotations.settings.external_auth.url.as_ref()?;
        let (service, _) = backends::service_of(url.prefix(), &self.domain)?;
        Some(service)
    }

    /// The Secrets that routes and certificates need.
    pub fn secrets_needed(&self) -> impl Iterator<Item = ObjectKey> {
        self.served_ingresses()
            .flat_map(|(key, ingress)| ingress.secrets().map(|name| ObjectKey::new(&key.namespace, name)))
            .chain(self.shared_secrets())
    }

    /// The ConfigMaps with headers and CAs.
    pub fn config_maps_needed(&self) -> impl Iterator<Item = ObjectKey> {
        self.served_ingresses()
            .flat_map(|(_, ingress)| ingress.config_maps().cloned())
            .chain(self.shared_config_maps())
    }

    /// The Secrets that are needed whatever the Ingresses are.
    pub(crate) fn shared_secrets(&self) -> impl Iterator<Item = ObjectKey> {
        self.default_certificate
            .iter()
            .cloned()
            .chain(self.gateway.secrets_needed())
    }

    /// The ConfigMaps that are needed whatever the Ingresses are.
    pub(crate) fn shared_config_maps(&self) -> impl Iterator<Item = ObjectKey> {
        self.gateway
            .config_maps_needed()
            .chain(self.defaults.headers.response_from.clone())
            .chain(self.defaults.headers.request_from.clone())
    }

    pub(crate) fn served_ingresses(&self) -> impl Iterator<Item = (&ObjectKey, &Ingress)> {
        self.ingresses
            .iter()
            .filter(|(_, ingress)| self.serves_anywhere(&ingress.class))
    }
}

impl Ingress {
    /// The Secrets in its namespace that the Ingress refers to.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &str> {
        let settings = &self.annotations.settings;
        let passwords = if settings.basic_auth.enabled {
            settings.basic_auth.secret.as_str()
        } else {
            ""
        };

        self.tls
            .iter()
            .map(|tls| tls.secret.as_str())
            .chain([passwords, &settings.backend_secret, &settings.client_auth.secret])
            .filter(|name| !name.is_empty() && !name.contains('/'))
    }

    pub(crate) fn config_maps(&self) -> impl Iterator<Item = &ObjectKey> {
        let settings = &self.annotations.settings;
        settings
            .response_headers_from
            .iter()
            .chain(&settings.external_auth.request_headers_from)
    }

    pub fn of(object: &networking::Ingress) -> Self {
        budget::for_object(|| Self::read(object))
    }

    fn read(object: &networking::Ingress) -> Self {
        let spec = object.spec.clone().unwrap_or_default();
        let metadata = &object.metadata;
        let annotations = metadata.annotations.clone().unwrap_or_default();
        let addresses = ingress::load_balancer_ingress(object)
            .iter()
            .filter_map(|address| address.ip.clone().or(address.hostname.clone()));
        let mut annotations =
            Annotations::parse(&annotations, metadata.namespace.as_deref().unwrap_or_default());
        annotations.findings.extend(ignored::findings(object));
        let use_regex = annotations.settings.use_regex || annotations.settings.rewrite_target.is_some();

        let mut budget_error = None;
        let mut rules = Vec::new();
        for rule in spec.rules.unwrap_or_default() {
            rules.push(Rule::of(rule, use_regex, &mut budget_error));
        }
        if let Some(reason) = budget_error {
            close_paths(&mut annotations, &reason);
        }

        Self {
            created: metadata.creation_timestamp.as_ref().map(|time| time.0),
            class: ingress::class(object),
            rules,
            default_backend: spec.default_backend.and_then(BackendRef::of),
            tls: spec.tls.unwrap_or_default().into_iter().map(Tls::of).collect(),
            annotations,
            addresses: addresses.collect(),
            uid: metadata.uid.clone().unwrap_or_default(),
        }
    }
}

/// Refuses the annotation that turns the paths into patterns, so that they return 503.
fn close_paths(annotations: &mut Annotations, reason: &str) {
    let name = if annotations.settings.use_regex {
        "use-regex"
    } else {
        "rewrite-target"
    };
    let effect = Effect::refused(format!("spec.rules.http.paths.path: {reason}"), true);

    annotations.findings.retain(|finding| finding.name != name);
    annotations.findings.push(Finding {
        name: name.to_string(),
        effect,
    });
}

impl Rule {
    /// `budget_error` receives the reason for the first path that exceeds the budget of the Ingress.
    fn of(rule: networking::IngressRule, use_regex: bool, budget_error: &mut Option<String>) -> Self {
        let paths = rule.http.map(|http| http.paths).unwrap_or_default();
        Self {
            host: rule.host.unwrap_or_default().to_ascii_lowercase(),
            paths: paths
                .into_iter()
                .filter_map(|path| Path::of(path, use_regex, budget_error))
                .collect(),
        }
    }
}

/// Compiles a path. With `use-regex`, Exact and Prefix paths are regexes only if they look like one, to
/// support manifests written before path types were validated.
fn matcher(
    path: &str,
    kind: PathType,
    use_regex: bool,
    budget_error: &mut Option<String>,
) -> anyhow::Result<PathMatch> {
    let has_metacharacters =
        path.contains(['(', ')', '[', ']', '{', '}', '*', '+', '?', '|', '\\', '^', '$']);
    Ok(match kind {
        _ if use_regex && (has_metacharacters || kind == PathType::ImplementationSpecific) => {
            match Regex::compile(path, true)?.charge_budget() {
                Ok(regex) => PathMatch::Regex(regex),
                // Without a route, the requests would fall through to a path that may be less protected.
                Err(error) => {
                    budget_error.get_or_insert(error.to_string());
                    PathMatch::Regex(Regex::literal_prefix(path)?)
                }
            }
        }
        PathType::Exact => PathMatch::Exact(path.to_string()),
        PathType::Prefix => PathMatch::Prefix(path.strip_suffix('/').unwrap_or(path).to_string()),
        PathType::ImplementationSpecific => PathMatch::Text(path.to_string()),
    })
}

impl Path {
    /// Returns `None` if the backend is not a Service.
    fn of(
        spec: networking::HTTPIngressPath,
        use_regex: bool,
        budget_error: &mut Option<String>,
    ) -> Option<Self> {
        let kind = match spec.path_type.as_str() {
            "Exact" => PathType::Exact,
            "Prefix" => PathType::Prefix,
            _ => PathType::ImplementationSpecific,
        };
        let backend = BackendRef::of(spec.backend)?;
        let path = spec
            .path
            .filter(|path| !path.is_empty())
            .unwrap_or_else(|| "/".to_string());

        let matcher = matcher(&path, kind, use_regex, budget_error).map_err(|error| error.to_string());
        Some(Self {
            path,
            kind,
            backend,
            matcher,
        })
    }

    /// The path that this rule claims for its host and path type: `/a` and `/a/` are the same Prefix.
    pub fn claimed(&self) -> &str {
        match self.kind {
            PathType::Prefix => self.path.strip_suffix('/').unwrap_or(&self.path),
            PathType::Exact | PathType::ImplementationSpecific => &self.path,
        }
    }
}

impl BackendRef {
    /// Returns `None` for a backend that is not a Service.
    fn of(backend: networking::IngressBackend) -> Option<Self> {
        let service = backend.service?;
        let port = service.port.unwrap_or_default();
        Some(Self {
            service: service.name,
            port: port
                .name
                .map_or_else(|| PortRef::Number(port.number.unwrap_or_default()), PortRef::Name),
        })
    }
}

impl Tls {
    fn of(tls: networking::IngressTLS) -> Self {
        let hosts = tls.hosts.unwrap_or_default();
        Self {
            hosts: hosts.iter().map(|host| host.to_ascii_lowercase()).collect(),
            secret: tls.secret_name.unwrap_or_default(),
        }
    }
}

impl Class {
    fn is_served(&self) -> bool {
        [CONTROLLER_NGINX, CONTROLLER_SVCNET].contains(&self.controller.as_str())
    }

    pub fn of(object: &networking::IngressClass) -> Self {
        let declared = object.spec.as_ref().and_then(|spec| spec.controller.as_deref());
        let controller = match (ingress_class::owner(object), declared.unwrap_or_default()) {
            (Owner::SecondInstallation, _) => SECOND_CONTROLLER,
            (Owner::BuiltIn, SECOND_CONTROLLER) => CONTROLLER_SVCNET,
            (_, declared) => declared,
        };

        Self {
            controller: controller.to_string(),
            is_default: ingress_class::is_default(object),
        }
    }
}

impl ServicePort {
    fn of(port: service::ServicePort<'_>) -> Self {
        Self {
            name: port.name.to_string(),
            number: port.number.into(),
            protocol: port.protocol,
            h2c: port.app_protocol == Some("kubernetes.io/h2c"),
            target: match port.target {
                TargetPort::Number(number) => PortRef::Number(number.into()),
                TargetPort::Name(name) => PortRef::Name(name.to_string()),
            },
        }
    }
}

impl Service {
    pub fn of(object: &core::Service) -> Self {
        let assigned = service::load_balancer_ingress(object)
            .iter()
            .filter_map(|address| address.ip.clone().or(address.hostname.clone()));
        let external = service::external_ips(object).map(|ip| ip.to_string());

        let name = object.metadata.name.as_deref().unwrap_or_default();
        let gateway = match &object.metadata.labels {
            // Other controllers give their Services the same label.
            Some(labels) if name.starts_with(SERVICE_PREFIX) => labels.get(LABEL_GATEWAY).cloned(),
            _ => None,
        };

        Self {
            external: assigned.chain(external).collect(),
            is_refused: svcnet_model::metallb::refusal(object).is_some(),
            gateway,
            external_name: service::external_name(object).map(str::to_string),
            ports: service::ports(object).map(ServicePort::of).collect(),
            v6: service::families(object).first() == Some(&Family::V6),
        }
    }
}

impl Slice {
    pub fn of(object: &discovery::EndpointSlice) -> Option<Self> {
        let endpoints = endpoint_slice::endpoints(object).filter_map(|endpoint| {
            Some(Endpoint {
                address: endpoint.address()?,
                ready: endpoint.ready,
                fallback: endpoint.is_serving_terminating(),
            })
        });

        let namespace = object.metadata.namespace.as_deref()?;
        let service_name = endpoint_slice::service(object)?;
        let family = endpoint_slice::family(object)?;

        Some(Self {
            service: ObjectKey::new(namespace, service_name),
            v6: family == Family::V6,
            ports: endpoint_slice::ports(object)
                .map(|(name, _, number)| (name.to_string(), number))
                .collect(),
            endpoints: endpoints.collect(),
        })
    }
}
