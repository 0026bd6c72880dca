//! A cluster of three nodes as the API describes it, and what node n3 observes when everything works.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_model::read::service;
use svcnet_netlink::neigh::Resolution;
use svcnet_why::confirm::confirm;
use svcnet_why::observations::{
    AgentState, DnsAnswer, ExpectedLink, FrontendState, Hop, LinkState, Observations, Path, Route, Tunnel,
};
use svcnet_why::{Cluster, Explanation, trace};

const NOW: &str = "2026-11-26T12:00:00Z";

pub(crate) struct World {
    pub(crate) cluster: Cluster,
    pub(crate) observed: Observations,
}

pub(crate) fn object<K: DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value.clone()).unwrap_or_else(|error| panic!("{error}: {value}"))
}

impl World {
    pub(crate) fn new() -> Self {
        let mut world = Self {
            cluster: Cluster {
                proxy: svcnet_proxy::Config {
                    cluster_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
                    service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
                    ..svcnet_proxy::Config::default()
                },
                now: NOW.parse().unwrap(),
                ..Cluster::default()
            },
            observed: Observations::on(
                "n3",
                AgentState::Runs {
                    roles: ["cni", "dns", "overlay", "proxy"].map(str::to_string).to_vec(),
                    not_ready: Vec::new(),
                },
            ),
        };

        for number in 1..=3 {
            let name = format!("n{number}");
            world.cluster.nodes.push(object(json!({
                "metadata": {"name": name},
                "status": {
                    "conditions": [{"type": "Ready", "status": "True"}],
                    "addresses": [{"type": "InternalIP", "address": format!("172.30.0.1{number}")}],
                },
            })));
            world.lease(&name, "2026-11-26T11:59:58Z");
        }

        world.observed.frontend = Some(FrontendState::Held(None));
        world.pod("visitor", "n3", "10.244.2.3", "visitor")
    }

    fn lease(&mut self, node: &str, renewed: &str) {
        let leases = &mut self.cluster.leases;
        leases.retain(|lease| lease.metadata.name.as_deref() != Some(node));
        leases.push(object(json!({
            "metadata": {"name": node},
            "spec": {"leaseDurationSeconds": 6, "renewTime": renewed},
        })));
    }

    pub(crate) fn stale_lease(mut self, node: &str) -> Self {
        self.lease(node, "2026-11-26T11:58:20Z");
        // The dead node's endpoint is skipped.
        self.observed.paths.remove(0);
        self
    }

    fn add_service(mut self, name: &str, spec: Value, status: Value) -> Self {
        self.cluster.services.push(Arc::new(object(json!({
            "metadata": {"namespace": "default", "name": name},
            "spec": spec,
            "status": status,
        }))));
        self
    }

    pub(crate) fn service(self, name: &str) -> Self {
        self.service_with(name, json!({}))
    }

    /// A Service whose spec has these `fields` besides those of [`service_spec`].
    pub(crate) fn service_with(self, name: &str, fields: Value) -> Self {
        self.add_service(name, service_spec(fields), json!({}))
    }

    /// A Service with the node port 30080.
    pub(crate) fn node_port_service(self, name: &str, traffic_policy: &str) -> Self {
        let fields = json!({
            "type": "NodePort",
            "externalTrafficPolicy": traffic_policy,
            "ports": [{"name": "http", "port": 80, "nodePort": 30080, "targetPort": 8080}],
        });
        self.service_with(name, fields)
    }

    pub(crate) fn headless_service(self, name: &str) -> Self {
        self.service_with(name, json!({"clusterIP": "None", "clusterIPs": null}))
    }

    pub(crate) fn service_without_selector(self, name: &str) -> Self {
        let spec = json!({"clusterIP": "10.96.0.81", "clusterIPs": ["10.96.0.81"], "ports": [{"port": 80}]});
        self.add_service(name, spec, json!({}))
    }

    pub(crate) fn load_balancer(self, name: &str, mut fields: Value, address: &str) -> Self {
        fields["type"] = json!("LoadBalancer");
        let status = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
        self.add_service(name, service_spec(fields), status)
    }

    pub(crate) fn external_name(self, name: &str, target: &str) -> Self {
        let spec = json!({"type": "ExternalName", "externalName": target});
        self.add_service(name, spec, json!({}))
    }

    pub(crate) fn target_port(mut self, name: &str) -> Self {
        for service in &mut self.cluster.services {
            let spec = Arc::make_mut(service).spec.as_mut().unwrap();
            for port in spec.ports.iter_mut().flatten() {
                port.target_port = Some(IntOrString::String(name.to_string()));
            }
        }
        self
    }

    pub(crate) fn network_policy(mut self, name: &str, spec: Value) -> Self {
        let policy = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
        self.cluster.policies.push(object(policy));
        // The denied endpoint is skipped.
        self.observed.paths.clear();
        self
    }

    /// A ready pod with the label `app`.
    pub(crate) fn pod(self, name: &str, node: &str, ip: &str, app: &str) -> Self {
        self.pod_with_condition(name, node, ip, app, json!({"type": "Ready", "status": "True"}))
    }

    pub(crate) fn pod_with_condition(
        mut self,
        name: &str,
        node: &str,
        ip: &str,
        app: &str,
        condition: Value,
    ) -> Self {
        self.cluster.pods.push(object(json!({
            "metadata": {"namespace": "default", "name": name, "labels": {"app": app}},
            "spec": {
                "nodeName": node,
                "containers": [{"name": "main", "ports": [{"name": "http", "containerPort": 8080}]}],
            },
            "status": {"conditions": [condition], "phase": "Running", "podIP": ip},
        })));
        self
    }

    /// Two pods behind the Service, and the paths to them.
    pub(crate) fn pods(self) -> Self {
        let mut world =
            self.pod("web1", "n2", "10.244.1.2", "nginx")
                .pod("web2", "n3", "10.244.2.2", "nginx");

        let headless = world
            .cluster
            .services
            .iter()
            .any(|found| service::is_headless(found));
        let mut labels = json!({"kubernetes.io/service-name": "web"});
        if headless {
            labels["service.kubernetes.io/headless"] = json!("");
        }
        world.cluster.slices.push(Arc::new(object(json!({
            "metadata": {"namespace": "default", "name": "web-1", "labels": labels},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
            "endpoints": [endpoint("web1", "n2", "10.244.1.2"), endpoint("web2", "n3", "10.244.2.2")],
        }))));

        let remote_hop = Hop {
            tunnel: Some(Tunnel {
                destination: Some([172, 30, 0, 12].into()),
                below: Route::Along(Box::new(hop(
                    None,
                    "172.30.0.12",
                    "eth0",
                    "172.30.0.13",
                    Some(mac(12)),
                ))),
            }),
            ..hop(
                Some("10.244.1.0"),
                "10.244.1.2",
                "svcnet.1",
                "10.244.2.0",
                Some(Resolution::Permanent([10, 0, 0, 0, 1, 0])),
            )
        };
        world.observed.paths = vec![
            Path {
                wanted: Some(expected_link("svcnet.1", true)),
                route: Route::Along(Box::new(remote_hop)),
            },
            Path {
                wanted: Some(expected_link("svcnet0", true)),
                route: Route::Along(Box::new(hop(None, "10.244.2.2", "svcnet0", "10.244.2.1", None))),
            },
        ];

        let address = if headless {
            vec![[10, 244, 1, 2].into(), [10, 244, 2, 2].into()]
        } else {
            vec![[10, 96, 0, 80].into()]
        };
        world.observed.dns = Some(DnsAnswer::Answered(address));
        world
    }

    pub(crate) fn stop_agent(&mut self) {
        self.observed.agent = AgentState::Silent("connection refused".to_string());
    }

    /// The hop to the first endpoint.
    pub(crate) fn hop(&mut self) -> &mut Hop {
        match &mut self.observed.paths[0].route {
            Route::Along(hop) => hop,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn explain(&self, source: &str, target: &str) -> Explanation {
        let trace = trace(&self.cluster, &source.parse().unwrap(), &target.parse().unwrap());
        confirm(&self.cluster, trace, Some(&self.observed))
    }

    pub(crate) fn why(&self, source: &str, target: &str) -> String {
        self.explain(source, target).to_string()
    }
}

/// The spec of a Service that selects `app=nginx`, with `fields` added or replaced.
fn service_spec(fields: Value) -> Value {
    let mut spec = json!({
        "clusterIP": "10.96.0.80",
        "clusterIPs": ["10.96.0.80"],
        "selector": {"app": "nginx"},
        "ports": [{"name": "http", "port": 80, "targetPort": 8080}],
    });
    for (name, value) in fields.as_object().unwrap() {
        spec[name] = value.clone();
    }
    spec
}

fn endpoint(pod: &str, node: &str, ip: &str) -> Value {
    json!({
        "addresses": [ip],
        "nodeName": node,
        "conditions": {"ready": true},
        "targetRef": {"kind": "Pod", "namespace": "default", "name": pod},
    })
}

pub(crate) fn mac(last: u8) -> Resolution {
    Resolution::Found([10, 0, 0, 0, 0, last])
}

pub(crate) fn expected_link(name: &str, up: bool) -> ExpectedLink {
    ExpectedLink {
        name: name.to_string(),
        link: Some(link(name, up)),
    }
}

fn link(name: &str, up: bool) -> LinkState {
    LinkState {
        name: name.to_string(),
        up,
        carrier: up,
    }
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn hop(
    gateway: Option<&str>,
    to: &str,
    dev: &str,
    source: &str,
    resolution: Option<Resolution>,
) -> Hop {
    Hop {
        gateway: gateway.map(address),
        link: link(dev, true),
        source: Some(address(source)),
        next: address(gateway.unwrap_or(to)),
        resolution,
        tunnel: None,
    }
}
