//! A cluster of Ingresses, and the outcome of requests to it.

use std::sync::Arc;

use http::{HeaderMap, Method};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1 as core;
use kube::api::ObjectMeta;
use serde_json::{Value, json};
use svcnet_ingress::desired::{Desired, desired_with_claims};
use svcnet_ingress::gateway::EntryPoint;
use svcnet_ingress::nginx::annotations::PREFIX;
use svcnet_ingress::routing::defaults::Defaults;
use svcnet_ingress::routing::headers;
use svcnet_ingress::routing::request::{Request, Scheme};
use svcnet_ingress::routing::table::Endpoints;
use svcnet_ingress::routing::{Answer, RouteMatch};
use svcnet_ingress::view::{Class, Ingress, Secret, Service, Slice, View};
use svcnet_model::types::ObjectKey;
use svcnet_names::ClaimOrder;

use crate::outcome::Outcome;

/// The client of all requests.
pub(crate) const CLIENT: &str = "192.0.2.7";

pub(crate) struct Cluster {
    pub(crate) view: View,
    pub(crate) order: Arc<ClaimOrder>,
    created: u8,
}

/// A request under construction.
pub(crate) struct Get<'c> {
    desired: &'c Desired,
    scheme: Scheme,
    method: Method,
    host: String,
    uri: String,
    headers: HeaderMap,
    random: f64,
    entry_point: EntryPoint,
}

/// A request as its backend gets it.
pub(crate) struct Forwarded {
    pub(crate) uri: String,
    pub(crate) headers: HeaderMap,
}

/// An entry of an EndpointSlice.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint<'a> {
    address: &'a str,
    ready: bool,
    serving: bool,
}

/// A rule of an Ingress with one path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rule<'a> {
    /// The host, which is empty for any host.
    host: &'a str,
    path_type: &'static str,
    path: &'a str,
    /// `SERVICE[:PORT]`; the default port is 80.
    backend: &'a str,
}

pub(crate) fn ready(address: &str) -> Endpoint<'_> {
    Endpoint {
        address,
        ready: true,
        serving: true,
    }
}

/// A terminating pod that still serves requests.
pub(crate) fn terminating(address: &str) -> Endpoint<'_> {
    Endpoint {
        ready: false,
        ..ready(address)
    }
}

/// A terminating pod that no longer serves requests.
pub(crate) fn not_serving(address: &str) -> Endpoint<'_> {
    Endpoint {
        serving: false,
        ..terminating(address)
    }
}

pub(crate) const fn prefix<'a>(host: &'a str, path: &'a str, backend: &'a str) -> Rule<'a> {
    Rule {
        host,
        path_type: "Prefix",
        path,
        backend,
    }
}

pub(crate) fn exact<'a>(host: &'a str, path: &'a str, backend: &'a str) -> Rule<'a> {
    Rule {
        path_type: "Exact",
        ..prefix(host, path, backend)
    }
}

pub(crate) fn implementation_specific<'a>(host: &'a str, path: &'a str, backend: &'a str) -> Rule<'a> {
    Rule {
        path_type: "ImplementationSpecific",
        ..prefix(host, path, backend)
    }
}

/// Routes all requests for `w.test` to the Service `a`.
pub(crate) const ROOT: &[Rule<'static>] = &[prefix("w.test", "/", "a")];

/// A cluster with one Ingress, `w`.
pub(crate) fn with_ingress(annotations: &[(&str, &str)], rules: &[Rule<'_>]) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.ingress("w", annotations, rules);
    cluster
}

impl Endpoint<'_> {
    fn json(&self) -> Value {
        json!({
            "addresses": [self.address],
            "conditions": {"ready": self.ready, "serving": self.serving, "terminating": !self.ready},
        })
    }
}

impl Rule<'_> {
    fn json(&self) -> Value {
        let path = json!({
            "path": self.path,
            "pathType": self.path_type,
            "backend": backend_of(self.backend),
        });
        json!({"host": self.host, "http": {"paths": [path]}})
    }
}

impl Cluster {
    /// Creates the Services `a` and `b` with one ready pod each, the class `nginx`, and a class of another
    /// controller.
    pub(crate) fn new() -> Self {
        let mut cluster = Self {
            view: View::default(),
            order: Arc::default(),
            created: 0,
        };

        for (name, controller) in [("nginx", "k8s.io/ingress-nginx"), ("other", "example.com/other")] {
            let default = (name == "nginx").to_string();
            let class = json!({
                "metadata": {
                    "name": name,
                    "annotations": {"ingressclass.kubernetes.io/is-default-class": default},
                },
                "spec": {"controller": controller},
            });

            let class = Class::of(&serde_json::from_value(class).unwrap());
            cluster.view.classes.set(ObjectKey::new("", name), Some(class));
        }

        cluster.service(
            "a",
            json!({"ports": [{"name": "http", "port": 80, "targetPort": 8080}]}),
        );
        cluster.service("b", json!({"ports": [{"port": 80}]}));
        cluster.endpoints("a", "http", &[ready("10.244.0.1")]);
        cluster.endpoints("b", "", &[ready("10.244.0.2")]);
        cluster
    }

    pub(crate) fn entrance(&mut self, name: &str, is_default: bool) {
        let class = Class {
            controller: "svcnet.io/entrance".to_string(),
            is_default,
        };
        self.view.classes.set(ObjectKey::new("", name), Some(class));
    }

    pub(crate) fn service(&mut self, name: &str, spec: Value) {
        let service = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        self.view
            .services
            .set(ObjectKey::new("default", name), Some(Service::of(&service)));
    }

    /// Sets the EndpointSlice of a Service, for the port with this name.
    pub(crate) fn endpoints(&mut self, service: &str, port: &str, pods: &[Endpoint<'_>]) {
        self.endpoints_at(service, port, 8080, pods);
    }

    pub(crate) fn endpoints_at(&mut self, service: &str, port: &str, number: u16, pods: &[Endpoint<'_>]) {
        let endpoints: Vec<Value> = pods.iter().map(Endpoint::json).collect();
        let slice = json!({
            "metadata": {
                "name": service,
                "namespace": "default",
                "labels": {"kubernetes.io/service-name": service},
            },
            "addressType": "IPv4",
            "endpoints": endpoints,
            "ports": [{"name": port, "port": number}],
        });

        let slice = Slice::of(&serde_json::from_value(slice).unwrap());
        self.view.slices.set(ObjectKey::new("default", service), slice);
    }

    /// Sets the ConfigMap `NAMESPACE/NAME`.
    pub(crate) fn config_map(&mut self, name: &str, data: &[(&str, &str)]) {
        let data = data
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect();
        let (namespace, name) = name.split_once('/').unwrap();
        let key = ObjectKey::new(namespace, name);
        if name == "ingress-nginx-controller" {
            self.view.defaults = Defaults::parse(&data);
        }
        self.view.config_maps.set(key, Some(Some(data)));
    }

    pub(crate) fn secret(&mut self, name: &str, data: &[(&str, &str)]) {
        let data = data
            .iter()
            .map(|(key, text)| (key.to_string(), ByteString(text.as_bytes().to_vec())));
        let secret = core::Secret {
            metadata: ObjectMeta {
                name: Some(name.to_string()),
                resource_version: Some("1".to_string()),
                ..ObjectMeta::default()
            },
            data: Some(data.collect()),
            ..core::Secret::default()
        };

        self.view
            .secrets
            .set(ObjectKey::new("default", name), Some(Secret::of(&secret)));
    }

    /// Adds an Ingress in the namespace `default` that is younger than the previous ones. Annotations of
    /// ingress-nginx are given without their prefix.
    pub(crate) fn ingress(&mut self, name: &str, annotations: &[(&str, &str)], rules: &[Rule<'_>]) {
        self.ingress_with(name, annotations, rules, json!({}));
    }

    pub(crate) fn ingress_with(
        &mut self,
        name: &str,
        annotations: &[(&str, &str)],
        rules: &[Rule<'_>],
        mut spec: Value,
    ) {
        spec["rules"] = rules.iter().map(Rule::json).collect();

        let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
        self.created += 1;
        let annotations: serde_json::Map<String, Value> = annotations
            .iter()
            .map(|(name, value)| {
                let name = if name.contains('/') {
                    name.to_string()
                } else {
                    format!("{PREFIX}{name}")
                };
                (name, json!(value))
            })
            .collect();

        let object = json!({
            "metadata": {
                "name": name,
                "namespace": namespace,
                "annotations": annotations,
                "creationTimestamp": format!("2026-01-01T00:00:{:02}Z", self.created),
            },
            "spec": spec,
        });

        let ingress = Ingress::of(&serde_json::from_value(object).unwrap());
        self.view
            .ingresses
            .set(ObjectKey::new(namespace, name), Some(ingress));
    }

    pub(crate) fn desired(&self) -> Desired {
        desired_with_claims(&self.view, self.order.clone())
    }

    pub(crate) fn get(&self, url: &str) -> Outcome {
        Get::new(&self.desired(), url).outcome()
    }

    /// The problems of an Ingress, one a line.
    pub(crate) fn problems(&self, name: &str) -> String {
        let problems = self
            .desired()
            .problems
            .remove(&ObjectKey::new("default", name))
            .unwrap_or_default();
        problems
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n")
    }
}

pub(crate) fn backend_of(text: &str) -> Value {
    let (service, port) = text.split_once(':').unwrap_or((text, "80"));
    let port = port
        .parse::<u16>()
        .map_or_else(|_| json!({"name": port}), |number| json!({"number": number}));
    json!({"service": {"name": service, "port": port}})
}

impl<'c> Get<'c> {
    pub(crate) fn new(desired: &'c Desired, url: &str) -> Self {
        let (scheme, rest) = url.split_once("://").unwrap();
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        Self {
            desired,
            scheme: if scheme == "https" {
                Scheme::Https
            } else {
                Scheme::Http
            },
            method: Method::GET,
            host: host.to_string(),
            uri: if path.is_empty() {
                "/".to_string()
            } else {
                path.to_string()
            },
            headers: HeaderMap::new(),
            random: 0.5,
            entry_point: EntryPoint::Ingress,
        }
    }

    pub(crate) fn at(mut self, entry_point: EntryPoint) -> Self {
        self.entry_point = entry_point;
        self
    }

    pub(crate) fn method(mut self, method: Method) -> Self {
        self.method = method;
        self
    }

    pub(crate) fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.append(name, value.parse().unwrap());
        self
    }

    pub(crate) fn random(mut self, random: f64) -> Self {
        self.random = random;
        self
    }

    fn request(&self) -> Request<'_> {
        Request {
            scheme: self.scheme,
            method: &self.method,
            host: &self.host,
            uri: &self.uri,
            headers: &self.headers,
            client: CLIENT.parse().unwrap(),
            trusted: false,
            handshake: None,
            id: "id",
            entrance: self.entry_point,
        }
    }

    fn route(&self) -> Result<(RouteMatch<'c>, String), Answer> {
        let request = self.request();
        let found = self.desired.table.find(&request)?;
        if let Some(response) = found.answer(&self.desired.table, &request) {
            return Err(response);
        }
        if let Some(response) = found.refuse_source(request.client) {
            return Err(response);
        }

        let chosen = found.backend(&request, self.random)?;
        Ok((found, chosen.backend.service.name.clone()))
    }

    pub(crate) fn outcome(&self) -> Outcome {
        match self.route() {
            Ok((_, service)) => Outcome::Backend(service),
            Err(Answer {
                status,
                location: Some(location),
                ..
            }) => Outcome::Redirect {
                status: status.as_u16(),
                location,
            },
            Err(response) => Outcome::Status(response.status.as_u16()),
        }
    }

    pub(crate) fn forwarded(&self) -> Forwarded {
        let (found, _) = self.route().unwrap();
        let request = self.request();

        Forwarded {
            uri: found.uri(&request),
            headers: headers::to_backend(&found, &request, &self.desired.table.defaults),
        }
    }

    /// The headers that a response with this status gets.
    pub(crate) fn response_headers(&self, status: u16) -> HeaderMap {
        let request = self.request();
        let table = &self.desired.table;
        let found = table.find(&request).unwrap();
        let mut headers = HeaderMap::new();
        headers::to_client(&mut headers, &found, &request, table, status.try_into().unwrap());
        headers
    }

    /// The addresses of the backend.
    pub(crate) fn endpoints(&self) -> Endpoints {
        let request = self.request();
        let found = self.desired.table.find(&request).unwrap();
        found
            .backend(&request, self.random)
            .unwrap()
            .backend
            .endpoints
            .clone()
            .unwrap()
    }
}
