//! Random objects. They have few names and hosts, so that they often conflict.

use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use svcnet_model::gateway::GROUP;

use super::cluster::{deleted, object};
use crate::view::gateway::LABEL_GATEWAY;

const NAMESPACES: &[&str] = &["infra", "red", "blue"];
const NAMES: &[&str] = &["a", "b"];
const HOSTS: &[&str] = &["a.x.test", "b.x.test", "*.x.test"];

pub(super) struct Objects(pub(super) StdRng);

impl Objects {
    pub(super) fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.0.random_range(0..values.len())].clone()
    }

    fn several<T>(&mut self, counts: &[usize], one: impl Fn(&mut Self) -> T) -> Vec<T> {
        (0..self.pick(counts)).map(|_| one(self)).collect()
    }

    fn hosts(&mut self) -> Vec<&'static str> {
        self.several(&[0, 1, 1, 2], |random| random.pick(HOSTS))
    }

    fn key(&mut self) -> String {
        format!("{}/{}", self.pick(NAMESPACES), self.pick(NAMES))
    }

    /// An object, or its deletion.
    pub(super) fn any(&mut self) -> Value {
        let mut object = match self.0.random_range(0..60) {
            0 => {
                let key = self.pick(&["infra/g", "infra/f"]);
                self.gateway(key)
            }
            1 => self.gateway_service(),
            2 | 3 => self.listener_set(),
            4 => self.grant(),
            5 => self.tls_policy(),
            6..10 => self.namespace(),
            10..16 => self.claims(),
            16..22 => self.secret(),
            22..26 => self.service(),
            26..30 => self.slice(),
            30..41 => self.ingress(),
            _ => self.route(),
        };

        let created = format!("202{}-01-01T00:00:00Z", self.pick(&[0, 1, 2]));
        object["metadata"]["creationTimestamp"] = json!(created);
        if self.0.random_ratio(1, 5) {
            deleted(object)
        } else {
            object
        }
    }

    fn allowed(&mut self) -> Value {
        let from = self.pick(&["All", "All", "Selector"]);
        json!({"namespaces": {"from": from, "selector": {"matchLabels": {"team": "a"}}}})
    }

    fn listener(&mut self, name: &str, hostnames: &[&str]) -> Value {
        let (protocol, port, mode) = self.pick(&[
            ("HTTP", 80, ""),
            ("HTTPS", 443, "Terminate"),
            ("HTTPS", 443, "Terminate"),
            ("TLS", 443, "Terminate"),
            ("TLS", 443, "Passthrough"),
        ]);
        let secrets = if mode == "Terminate" {
            json!([{"name": "a"}])
        } else {
            json!([])
        };
        json!({
            "name": name,
            "protocol": protocol,
            "port": port,
            "hostname": self.pick(hostnames),
            "tls": {"mode": mode, "certificateRefs": secrets},
            "allowedRoutes": self.allowed(),
        })
    }

    pub(super) fn gateway(&mut self, key: &str) -> Value {
        let validation = json!({"caCertificateRefs": [{"kind": "ConfigMap", "name": "ca"}]});
        let tcp = json!({"name": "tcp", "protocol": "TCP", "port": 22});
        let spec = json!({
            "gatewayClassName": "svcnet",
            "listeners": [self.listener("a", &[""]), self.listener("b", &["", HOSTS[0], HOSTS[2]]), tcp],
            "allowedListeners": self.allowed(),
            "tls": {
                "backend": {"clientCertificateRef": {"name": "a"}},
                "frontend": self.pick(&[None, Some(json!({"default": {"validation": validation}}))]),
            },
        });
        let status = json!({"addresses": [{"value": "192.0.2.1"}]});
        object("Gateway", key, json!({"spec": spec, "status": status}))
    }

    fn gateway_service(&mut self) -> Value {
        let ports = [80, 443].map(|port| json!({"port": port, "targetPort": 11_000 + port}));
        let spec = json!({"ports": ports, "externalIPs": self.several(&[0, 1], |_| "192.0.2.2")});
        object(
            "Service",
            "infra/svcnet-gateway-g",
            json!({"metadata": {"labels": {LABEL_GATEWAY: "g"}}, "spec": spec}),
        )
    }

    pub(super) fn listener_set(&mut self) -> Value {
        let parent = json!({"namespace": "infra", "name": "g"});
        let spec = json!({"parentRef": parent, "listeners": [self.listener("a", &[HOSTS[0], HOSTS[2]])]});
        object(
            "ListenerSet",
            self.pick(&["red/s", "blue/s"]),
            json!({"spec": spec}),
        )
    }

    fn grant(&mut self) -> Value {
        let from = json!({"group": GROUP, "kind": "HTTPRoute", "namespace": self.pick(NAMESPACES)});
        let spec = json!({"from": [from], "to": [{"group": "", "kind": "Service"}]});
        object("ReferenceGrant", "infra/a", json!({"spec": spec}))
    }

    fn tls_policy(&mut self) -> Value {
        let spec = json!({
            "targetRefs": [{"group": "", "kind": "Service", "name": self.pick(NAMES)}],
            "validation": {"hostname": "a.test", "caCertificateRefs": [{"kind": "ConfigMap", "name": "ca"}]},
        });
        object("BackendTLSPolicy", &self.key(), json!({"spec": spec}))
    }

    fn namespace(&mut self) -> Value {
        let metadata = json!({"labels": {"team": self.pick(NAMES)}});
        object("Namespace", self.pick(NAMESPACES), json!({"metadata": metadata}))
    }

    fn claims(&mut self) -> Value {
        let lines = self.several(&[2, 8], |random| {
            let kind = random.pick(&["Ingress", "HTTPRoute"]);
            let (key, suffix) = (random.key(), random.pick(&["", "", "+wildcard"]));
            let parent = random.pick(&["", "", "Gateway/infra/g", "ListenerSet/red/s"]);
            format!("{} {parent} {kind}/{key}{suffix}", random.pick(HOSTS))
        });
        object(
            "ConfigMap",
            "kube-system/svcnet-names",
            json!({"data": {"claims": lines.join("\n")}}),
        )
    }

    fn secret(&mut self) -> Value {
        let key = format!("{}/a", self.pick(NAMESPACES));
        object("Secret", &key, json!({"names": self.hosts()}))
    }

    fn service(&mut self) -> Value {
        let external = self.several(&[0, 0, 0, 1], |_| "192.0.2.3");
        let spec = json!({"ports": [{"port": self.pick(&[80, 80, 81])}], "externalIPs": external});
        object("Service", &self.key(), json!({"spec": spec}))
    }

    fn slice(&mut self) -> Value {
        slice(&self.key(), self.pick(NAMES), self.pick(&[1, 2, 3]))
    }

    fn ingress(&mut self) -> Value {
        let backend = json!({"service": {"name": self.pick(NAMES), "port": {"number": 80}}});
        let paths = json!([{"path": self.pick(&["/", "/", "/a"]), "pathType": "Prefix", "backend": backend}]);
        let rules = self
            .several(&[0, 1, 1, 2], |random| {
                random.pick(&[HOSTS[0], HOSTS[1], HOSTS[2], ""])
            })
            .into_iter()
            .map(|host| json!({"host": host, "http": {"paths": paths}}));
        let spec = json!({
            "ingressClassName": self.pick(&["nginx", "nginx", "nginx", "private", "other"]),
            "rules": Vec::from_iter(rules),
            "defaultBackend": self.pick(&[None, None, Some(&backend)]),
            "tls": self.several(&[0, 1], |random| json!({"hosts": random.hosts(), "secretName": "a"})),
        });

        let (name, value) = self.pick(&[
            ("ssl-passthrough", "true"),
            ("ssl-passthrough", "true"),
            ("canary", "true"),
            ("auth-tls-secret", "red/a"),
            ("from-to-www-redirect", "true"),
            ("server-alias", HOSTS[0]),
            ("default-backend", "b"),
            ("auth-url", "http://a.red.svc/"),
            ("mirror-target", "http://b/"),
        ]);
        let metadata = json!({"annotations": {format!("nginx.ingress.kubernetes.io/{name}"): value}});
        object(
            "Ingress",
            &self.key(),
            json!({"metadata": metadata, "spec": spec}),
        )
    }

    fn backend(&mut self) -> Value {
        json!({"namespace": self.pick(&[None, None, Some("infra")]), "name": self.pick(NAMES), "port": 80})
    }

    fn rule(&mut self) -> Value {
        let filters = [
            json!([]),
            json!([{"type": "RequestMirror", "requestMirror": {"backendRef": self.backend()}}]),
            json!([{
                "type": "ExternalAuth",
                "externalAuth": {"protocol": "HTTP", "backendRef": self.backend()},
            }]),
        ];
        let path_type = self.pick(&["PathPrefix", "PathPrefix", "Exact", "RegularExpression"]);
        json!({
            "matches": [{"path": {"type": path_type, "value": self.pick(&["/", "/a", "/("])}}],
            "filters": self.pick(&filters),
            "backendRefs": [self.backend()],
        })
    }

    fn parent(&mut self) -> Value {
        let (kind, namespace, name) = self.pick(&[
            ("Gateway", "infra", "g"),
            ("Gateway", "infra", "f"),
            ("Gateway", "infra", "g"),
            ("ListenerSet", "red", "s"),
        ]);
        let section = self.pick(&[None, None, Some("a")]);
        json!({"kind": kind, "namespace": namespace, "name": name, "sectionName": section})
    }

    fn route(&mut self) -> Value {
        let kind = self.pick(&[
            "HTTPRoute",
            "HTTPRoute",
            "GRPCRoute",
            "TLSRoute",
            "TLSRoute",
            "TCPRoute",
        ]);
        let spec = json!({
            "parentRefs": self.several(&[1, 1, 2], Self::parent),
            "hostnames": self.hosts(),
            "rules": self.several(&[1, 2], Self::rule),
        });
        object(kind, &self.key(), json!({"spec": spec}))
    }
}

pub(super) fn slice(key: &str, service: &str, pod: u8) -> Value {
    let fields = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"port": 8080}],
        "endpoints": [{"addresses": [format!("10.244.0.{pod}")]}],
    });
    object("EndpointSlice", key, fields)
}
