//! The manifests of the cases.

use std::net::{Ipv4Addr, SocketAddrV4};

use kube::api::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};

/// The addresses of all endpoints.
pub(super) const ENDPOINT_CIDR: &str = "10.200.0.0/14";
pub(super) const SHARED_ENDPOINT: Ipv4Addr = Ipv4Addr::new(10, 200, 0, 1);
/// The ports of each Service and its endpoint.
pub(super) const PORTS: [u16; 2] = [8080, 8081];

const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
const ROUTES_PER_NAMESPACE: u32 = 100;

pub(super) struct Object {
    pub(super) resource: ApiResource,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    /// The fields other than `apiVersion`, `kind` and the name.
    fields: Value,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    HttpRoute,
    Ingress,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Layout {
    /// Each route has its own host.
    Hosts,
    /// All routes share one host and one namespace.
    Paths,
}

/// An HTTPRoute or Ingress, and its backend.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    name: String,
    pub(super) host: String,
    pub(super) path: String,
    service: String,
    pub(super) endpoint: SocketAddrV4,
    /// Whether an HTTPRoute has a second rule, whose Service does not exist.
    pub(super) has_unresolved_rule: bool,
}

impl Object {
    fn new(resource: ApiResource, namespace: Option<&str>, name: &str, fields: Value) -> Self {
        Self {
            resource,
            namespace: namespace.map(str::to_string),
            name: name.to_string(),
            fields,
        }
    }

    pub(super) fn manifest(&self) -> Value {
        let mut manifest = self.fields.clone();
        manifest["apiVersion"] = json!(self.resource.api_version);
        manifest["kind"] = json!(self.resource.kind);
        manifest["metadata"]["name"] = json!(self.name);
        manifest
    }
}

impl Kind {
    pub(super) fn resource(self) -> ApiResource {
        match self {
            Self::HttpRoute => resource(GATEWAY_GROUP, "v1", "HTTPRoute"),
            Self::Ingress => resource("networking.k8s.io", "v1", "Ingress"),
        }
    }

    /// A JSON pointer to a field that exists once the status is written.
    pub(super) fn status_pointer(self) -> &'static str {
        match self {
            Self::HttpRoute => "/status/parents/0",
            Self::Ingress => "/status/loadBalancer/ingress/0",
        }
    }
}

impl Route {
    /// A route to the Service that its namespace shares.
    pub(super) fn new(kind: Kind, layout: Layout, index: u32) -> Self {
        let (team, host) = match layout {
            Layout::Hosts => (index / ROUTES_PER_NAMESPACE, format!("app-{index}.bench.test")),
            Layout::Paths => (0, "apps.bench.test".to_string()),
        };
        Self {
            kind,
            namespace: format!("team-{team}"),
            name: format!("app-{index}"),
            host,
            path: format!("/{index}"),
            service: "shared".to_string(),
            endpoint: SocketAddrV4::new(SHARED_ENDPOINT, PORTS[0]),
            has_unresolved_rule: false,
        }
    }

    /// An HTTPRoute with its own host, Service and endpoint.
    pub(super) fn with_own_backend(index: u16) -> Self {
        let [high, low] = index.to_be_bytes();
        Self {
            service: format!("app-{index}"),
            endpoint: SocketAddrV4::new(Ipv4Addr::new(10, 201, high, low), PORTS[0]),
            ..Self::new(Kind::HttpRoute, Layout::Hosts, index.into())
        }
    }

    /// Switches to the Service's other port. An HTTPRoute also loses or regains its filters.
    pub(super) fn switch_port(&mut self) {
        let is_first = self.endpoint.port() == PORTS[0];
        self.endpoint.set_port(PORTS[usize::from(is_first)]);
    }

    /// Moves an own endpoint to another address, as the replacement of a pod does.
    pub(super) fn move_endpoint(&mut self) {
        let [_, network, high, low] = self.endpoint.ip().octets();
        let other = if network == 201 { 202 } else { 201 };
        self.endpoint.set_ip(Ipv4Addr::new(10, other, high, low));
    }

    pub(super) fn object(&self) -> Object {
        let spec = match self.kind {
            Kind::HttpRoute => self.http_route_spec(),
            Kind::Ingress => self.ingress_spec(),
        };
        Object::new(
            self.kind.resource(),
            Some(&self.namespace),
            &self.name,
            json!({"spec": spec}),
        )
    }

    pub(super) fn service(&self) -> Object {
        let fields = json!({"spec": {"ports": ports()}});
        Object::new(
            resource("", "v1", "Service"),
            Some(&self.namespace),
            &self.service,
            fields,
        )
    }

    pub(super) fn slice(&self) -> Object {
        let fields = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": self.service}},
            "addressType": "IPv4",
            "ports": ports(),
            "endpoints": [{"addresses": [self.endpoint.ip()], "conditions": {"ready": true}}],
        });
        let slices = resource("discovery.k8s.io", "v1", "EndpointSlice");
        Object::new(slices, Some(&self.namespace), &self.service, fields)
    }

    fn http_route_spec(&self) -> Value {
        let added = json!({"add": [{"name": "x-app", "value": self.name}]});
        let filters = if self.endpoint.port() == PORTS[0] {
            json!([
                {"type": "RequestHeaderModifier", "requestHeaderModifier": added},
                {"type": "ResponseHeaderModifier", "responseHeaderModifier": added},
            ])
        } else {
            json!([])
        };
        let rule = |path: &str, service: &str| {
            json!({
                "matches": [{"path": {"type": "PathPrefix", "value": path}}],
                "filters": filters,
                "backendRefs": [{"name": service, "port": self.endpoint.port()}],
            })
        };

        let mut rules = vec![rule(&self.path, &self.service)];
        if self.has_unresolved_rule {
            rules.push(rule("/", "missing"));
        }
        json!({
            "parentRefs": [{"namespace": "default", "name": "bench"}],
            "hostnames": [self.host],
            "rules": rules,
        })
    }

    fn ingress_spec(&self) -> Value {
        let backend = json!({"service": {"name": self.service, "port": {"number": self.endpoint.port()}}});
        let path = json!({"path": self.path, "pathType": "Prefix", "backend": backend});
        json!({"rules": [{"host": self.host, "http": {"paths": [path]}}]})
    }
}

pub(super) fn gateway() -> Object {
    let fields = json!({"spec": {
        "gatewayClassName": "svcnet",
        "listeners": [{
            "name": "http",
            "port": 80,
            "protocol": "HTTP",
            "allowedRoutes": {"namespaces": {"from": "All"}},
        }],
    }});
    Object::new(
        resource(GATEWAY_GROUP, "v1", "Gateway"),
        Some("default"),
        "bench",
        fields,
    )
}

pub(super) fn address_pool() -> [Object; 2] {
    let specs = [
        (
            "IPAddressPool",
            json!({"addresses": ["172.30.0.240-172.30.0.250"]}),
        ),
        ("L2Advertisement", json!({})),
    ];
    specs.map(|(kind, spec)| {
        let resource = resource("metallb.io", "v1beta1", kind);
        Object::new(resource, Some("metallb-system"), "bench", json!({"spec": spec}))
    })
}

pub(super) fn namespaces(routes: &[Route]) -> impl Iterator<Item = Object> {
    first_of_each_namespace(routes)
        .map(|route| Object::new(resource("", "v1", "Namespace"), None, &route.namespace, json!({})))
}

/// The Service that the routes of each namespace share, and its EndpointSlice.
pub(super) fn shared_backends(routes: &[Route]) -> impl Iterator<Item = Object> {
    first_of_each_namespace(routes).flat_map(|route| [route.service(), route.slice()])
}

fn first_of_each_namespace(routes: &[Route]) -> impl Iterator<Item = &Route> {
    routes
        .chunk_by(|a, b| a.namespace == b.namespace)
        .filter_map(<[Route]>::first)
}

fn ports() -> [Value; 2] {
    PORTS.map(|port| json!({"name": format!("http-{port}"), "port": port, "protocol": "TCP"}))
}

fn resource(group: &str, version: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))
}
