//! The objects with which tenants claim resources.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::model::{Claim, ClaimKind, Resource, Tenant};

pub(super) const ZONE: &str = "lab.home.arpa";
pub(super) const NAME: &str = "shop.lab.home.arpa";
pub(super) const ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 200);
/// The port of claims to [`ADDRESS`] and [`NAME`].
pub(super) const PORT: u16 = 8080;
/// The addresses that the ingress can get: from [`POOLS`], or from the pool of the lived-in cluster.
pub(super) const INGRESS_ADDRESSES: [RangeInclusive<Ipv4Addr>; 2] = [
    Ipv4Addr::new(172, 30, 0, 250)..=Ipv4Addr::new(172, 30, 0, 250),
    Ipv4Addr::new(172, 30, 0, 160)..=Ipv4Addr::new(172, 30, 0, 167),
];
pub(super) const POOLS: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: tenants, namespace: metallb-system}
spec: {addresses: [172.30.0.200-172.30.0.240], autoAssign: false}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: ingress, namespace: metallb-system}
spec: {addresses: [172.30.0.250/32], serviceAllocation: {namespaces: [ingress-nginx]}}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: all, namespace: metallb-system}
";

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

impl Tenant {
    /// The name of its user and of its namespace, which its pods report as their version.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Red => "red",
            Self::Green => "green",
            Self::Blue => "blue",
        }
    }

    /// The address of its older Service, to which its names can resolve.
    pub(super) fn service_address(self) -> Ipv4Addr {
        Ipv4Addr::new(172, 30, 0, 210 + self as u8)
    }

    /// The address of its Gateway, to which its names can resolve.
    pub(super) fn gateway_address(self) -> Ipv4Addr {
        Ipv4Addr::new(172, 30, 0, 220 + self as u8)
    }

    /// What the administrator creates for it.
    pub(super) fn account(self) -> Vec<Value> {
        let name = self.name();
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding",
            "metadata": {"name": "edit", "namespace": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": name}],
        });

        vec![namespace, binding]
    }

    /// The pod to which all its claims route, and the pod's Service.
    pub(super) fn backend(self) -> Vec<Value> {
        let mut pod = self.pod("web", &json!({"containerPort": 80}));
        pod["metadata"]["labels"] = json!({"app": "web"});
        let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
        vec![pod, object("v1", "Service", "web", &spec)]
    }

    /// The Service that [`ClaimKind::NameAnnotation`] annotates.
    pub(super) fn older_service(self) -> Value {
        let mut service = load_balancer("older", PORT);
        service["spec"]["loadBalancerIP"] = json!(self.service_address());
        service
    }

    fn pod(self, name: &str, port: &Value) -> Value {
        let container = json!({
            "name": "web",
            "image": format!("myapp:{}", self.name()),
            "ports": [port],
        });
        let spec = json!({
            "nodeSelector": {"kubernetes.io/hostname": "n2"},
            "terminationGracePeriodSeconds": 1,
            "containers": [container],
        });
        object("v1", "Pod", name, &spec)
    }
}

impl Claim {
    pub(super) fn manifests(self) -> Vec<Value> {
        let (name, port) = match self.resource {
            Resource::Port(port) => (format!("port-{port}"), port),
            Resource::Address => ("address".to_string(), PORT),
            Resource::Name => ("name".to_string(), PORT),
        };
        let mut service = load_balancer(&name, port);

        match self.kind {
            ClaimKind::NodeLoadBalancer => service["spec"]["loadBalancerClass"] = json!("svcnet.io/node"),
            ClaimKind::LoadBalancerIp => service["spec"]["loadBalancerIP"] = json!(ADDRESS),
            ClaimKind::AddressAnnotation => {
                service["metadata"]["annotations"] = json!({"metallb.io/loadBalancerIPs": ADDRESS});
            }
            ClaimKind::NameAnnotation => {
                service = self.tenant.older_service();
                service["metadata"]["annotations"] = json!({"svcnet.io/hostname": NAME});
            }
            ClaimKind::HostPort => {
                let port = json!({"containerPort": 80, "hostPort": port});
                return vec![self.tenant.pod(&name, &port)];
            }
            ClaimKind::Ingress => return vec![ingress(&name)],
            ClaimKind::HttpListener
            | ClaimKind::TcpListener
            | ClaimKind::GatewayAddress
            | ClaimKind::ListenerHostname
            | ClaimKind::RouteHostname => return self.gateway_and_route(&name, port),
        }
        vec![service]
    }

    fn gateway_and_route(self, name: &str, port: u16) -> Vec<Value> {
        let (protocol, route_kind) = match self.kind {
            ClaimKind::TcpListener => ("TCP", "TCPRoute"),
            _ => ("HTTP", "HTTPRoute"),
        };
        let mut gateway = json!({
            "gatewayClassName": "svcnet",
            "listeners": [{"name": "only", "port": port, "protocol": protocol}],
        });
        let mut route = json!({
            "parentRefs": [{"name": name}],
            "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
        });

        match self.resource {
            Resource::Port(_) => {}
            Resource::Address => gateway["addresses"] = json!([{"value": ADDRESS}]),
            Resource::Name => gateway["addresses"] = json!([{"value": self.tenant.gateway_address()}]),
        }
        match self.kind {
            ClaimKind::ListenerHostname => gateway["listeners"][0]["hostname"] = json!(NAME),
            ClaimKind::RouteHostname => route["hostnames"] = json!([NAME]),
            _ => {}
        }

        vec![
            object(GATEWAY_API, "Gateway", name, &gateway),
            object(GATEWAY_API, route_kind, name, &route),
        ]
    }
}

fn object(api_version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name},
        "spec": spec,
    })
}

fn load_balancer(name: &str, port: u16) -> Value {
    let spec = json!({
        "type": "LoadBalancer",
        "selector": {"app": "web"},
        "ports": [{"port": port, "targetPort": 80}],
    });
    object("v1", "Service", name, &spec)
}

fn ingress(name: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let spec = json!({
        "ingressClassName": "nginx",
        "rules": [{"host": NAME, "http": {"paths": paths}}],
    });
    object("networking.k8s.io/v1", "Ingress", name, &spec)
}
