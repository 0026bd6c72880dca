//! A cluster of Ingresses, and the outcome of requests to it.

use std::sync::Arc;

use http::{HeaderMap, Method};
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

fn endpoint(address: &str, ready: bool, serving: bool) -> Value {
    json!({"addresses": [address], "conditions": {"ready": ready, "serving": serving, "terminating": !ready}})
}

/// Parses `HOST KIND PATH SERVICE[:PORT]`.
fn parse_rule(rule: &str) -> Value {
    let words: Vec<&str> = rule.split(' ').collect();
    let [host, kind, path, backend] = words[..] else {
        panic!("{rule}")
    };
    let backend = backend_of(backend);
    json!({
        "host": host.trim_matches('-'),
        "http": {"paths": [{"path": path, "pathType": kind, "backend": backend}]},
    })
}

impl Cluster {
    /// Services `a` and `b` with one ready pod each, the class `nginx` and one of another controller.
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
        cluster.endpoints("a", "http", &[("10.244.0.1", true, true)]);
        cluster.endpoints("b", "", &[("10.244.0.2", true, true)]);
        cluster
    }

    pub(crate) fn service(&mut self, name: &str, spec: Value) {
        let service = serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        self.view
            .services
            .set(ObjectKey::new("default", name), Some(Service::of(&service)));
    }

    /// Pods with address, ready and serving.
    pub(crate) fn endpoints(&mut self, service: &str, port: &str, pods: &[(&str, bool, bool)]) {
        self.endpoints_at(service, port, 8080, pods);
    }

    pub(crate) fn endpoints_at(
        &mut self,
        service: &str,
        port: &str,
        number: u16,
        pods: &[(&str, bool, bool)],
    ) {
        let endpoints: Vec<Value> = pods
            .iter()
            .map(|&(address, ready, serving)| endpoint(address, ready, serving))
            .collect();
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

    /// A ConfigMap, `NAMESPACE/NAME`.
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
        let data: serde_json::Map<String, Value> = data
            .iter()
            .map(|(key, value)| (key.to_string(), json!(value)))
            .collect();
        let secret = json!({"metadata": {"name": name, "resourceVersion": "1"}, "stringData": data});
        let mut secret: k8s_openapi::api::core::v1::Secret = serde_json::from_value(secret).unwrap();
        let texts = secret.string_data.take().unwrap_or_default();
        secret.data = Some(
            texts
                .into_iter()
                .map(|(key, text)| (key, k8s_openapi::ByteString(text.into_bytes())))
                .collect(),
        );
        self.view
            .secrets
            .set(ObjectKey::new("default", name), Some(Secret::of(&secret)));
    }

    /// An Ingress in the namespace `default`, younger than the previous ones. Rules read `HOST KIND PATH
    /// SERVICE[:PORT]`; annotations go without their prefix.
    pub(crate) fn ingress(&mut self, name: &str, annotations: &[(&str, &str)], rules: &[&str]) {
        self.ingress_with(name, annotations, rules, json!({}));
    }

    pub(crate) fn ingress_with(
        &mut self,
        name: &str,
        annotations: &[(&str, &str)],
        rules: &[&str],
        mut spec: Value,
    ) {
        spec["rules"] = rules.iter().map(|rule| parse_rule(rule)).collect();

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

    /// The outcome for each URL, separated by spaces.
    pub(crate) fn get(&self, urls: &[&str]) -> String {
        let desired = self.desired();
        let all: Vec<String> = urls.iter().map(|url| Get::new(&desired, url).result()).collect();
        all.join(" ")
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

    /// The name of the Service, or status and location.
    pub(crate) fn result(&self) -> String {
        match self.route() {
            Ok((_, service)) => service,
            Err(Answer {
                status,
                location: Some(location),
                ..
            }) => format!("{}:{location}", status.as_u16()),
            Err(response) => response.status.as_u16().to_string(),
        }
    }

    /// Path and headers as the backend gets them.
    pub(crate) fn forwarded(&self) -> (String, HeaderMap) {
        let (found, _) = self.route().unwrap();
        let request = self.request();
        let headers = headers::to_backend(&found, &request, &self.desired.table.defaults);
        (found.uri(&request), headers)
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
