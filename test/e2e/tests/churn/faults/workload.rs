//! The objects under test: on each node a pod with a Service and an Ingress host of its own, and one Service
//! for all pods.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};
use svcnet_e2e::until;

use super::api::Api;
use super::backend::PORT;
use super::cluster::{Cluster, ca_certificate_path};
use super::lived_in;
use super::release::Release;
use super::topology::{Host, Name};

pub(crate) const SERVICES: &str = "/api/v1/namespaces/default/services";
pub(crate) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(crate) const ALL_CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 1, 1);

pub(crate) struct Workload {
    /// The address of each node's pod.
    pub(crate) pod_ips: BTreeMap<Name, Ipv4Addr>,
    /// The ingress's LoadBalancer address, if the release has an ingress.
    pub(crate) ingress_ip: Option<Ipv4Addr>,
    /// Whether the objects of [`lived_in`] exist.
    pub(crate) is_lived_in: bool,
    /// The fast path caches nothing between nodes with WireGuard.
    pub(crate) uses_fast_path: bool,
    /// Trusts the Ingress's certificate and the API's authority, but not the ingress's default certificate.
    pub(crate) tls: Arc<rustls::ClientConfig>,
}

pub(crate) fn pod_name(node: &Host) -> String {
    format!("web-{}", node.name)
}

pub(crate) fn host_name(node: &str) -> String {
    format!("{node}.test")
}

pub(crate) fn cluster_ip(node: &Host) -> Ipv4Addr {
    Ipv4Addr::new(10, 96, 1, node.number)
}

pub(crate) fn load_balancer_ip(node: &Host) -> Ipv4Addr {
    Ipv4Addr::new(172, 30, 0, 200 + node.number)
}

pub(crate) fn node_port(node: &Host) -> u16 {
    30000 + u16::from(node.number)
}

pub(crate) fn service(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

pub(crate) fn pod_ip(api: &Api, pod: &str) -> Ipv4Addr {
    address_at(api, &format!("{PODS}/{pod}"), "/status/podIP")
}

fn address_at(api: &Api, object: &str, pointer: &str) -> Ipv4Addr {
    until(&format!("{object} has {pointer}"), || {
        api.get(object).ok()?.pointer(pointer)?.as_str()?.parse().ok()
    })
}

impl Workload {
    pub(crate) fn create(cluster: &mut Cluster, api: &Api, release: &Release) -> Self {
        let nodes = cluster.topology.nodes();
        let is_lived_in = cluster.lived_in.is_some();
        if is_lived_in {
            lived_in::install(cluster, api);
        }

        for node in &nodes {
            cluster.spawn_pod(
                &pod_name(node),
                node,
                &["app=web", &format!("node={}", node.name)],
            );
        }

        create_pool(api, release.pool_namespace);
        create_services(api, &nodes);

        let names: Vec<String> = nodes.iter().map(|node| host_name(node.name)).collect();
        let certified = rcgen::generate_simple_self_signed(names).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certified.cert.der().clone()).unwrap();
        if is_lived_in {
            roots
                .add(CertificateDer::from_pem_file(ca_certificate_path()).unwrap())
                .unwrap();
        }

        let mut tls = rustls::ClientConfig::builder_with_provider(svcnet_tls::ring_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        // A resumed session would not show the certificate.
        tls.resumption = rustls::client::Resumption::disabled();

        let mut ingress_ip = None;
        if release.has_ingress {
            create_ingress(
                api,
                &nodes,
                &certified.cert.pem(),
                &certified.signing_key.serialize_pem(),
            );
            let service = "/api/v1/namespaces/ingress-nginx/services/ingress-nginx-controller";
            ingress_ip = Some(address_at(api, service, "/status/loadBalancer/ingress/0/ip"));
        }

        Self {
            pod_ips: nodes
                .iter()
                .map(|node| (node.name, pod_ip(api, &pod_name(node))))
                .collect(),
            ingress_ip,
            is_lived_in,
            uses_fast_path: is_lived_in && !cluster.topology.wireguard,
            tls: Arc::new(tls),
        }
    }
}

fn create_pool(api: &Api, namespace: &str) {
    let pool = json!({"addresses": ["172.30.0.200-172.30.0.220"]});
    for (kind, resource, spec) in [
        ("IPAddressPool", "ipaddresspools", pool),
        (
            "L2Advertisement",
            "l2advertisements",
            json!({"ipAddressPools": ["lan"]}),
        ),
    ] {
        api.create(
            &format!("/apis/metallb.io/v1beta1/namespaces/{namespace}/{resource}"),
            &json!({
                "apiVersion": "metallb.io/v1beta1",
                "kind": kind,
                "metadata": {"name": "lan"},
                "spec": spec,
            }),
        );
    }
}

fn create_services(api: &Api, nodes: &[Host]) {
    let ports = [json!({"port": 80, "targetPort": PORT})];
    let spec = json!({"clusterIP": ALL_CLUSTER_IP, "selector": {"app": "web"}, "ports": ports});
    api.create(SERVICES, &service("all", &spec));

    for node in nodes {
        let ports = [("tcp", "TCP"), ("udp", "UDP")].map(|(name, protocol)| {
            json!({
                "name": name,
                "protocol": protocol,
                "port": 80,
                "targetPort": PORT,
                "nodePort": node_port(node),
            })
        });

        let spec = json!({
            "type": "LoadBalancer",
            "clusterIP": cluster_ip(node),
            "loadBalancerIP": load_balancer_ip(node),
            "selector": {"node": node.name},
            "ports": ports,
        });

        let mut object = service(&pod_name(node), &spec);
        let names = format!("{},{}", lived_in::mdns_name(node), lived_in::zone_name(node));
        object["metadata"]["annotations"] = json!({"svcnet.io/hostname": names});
        api.create(SERVICES, &object);
    }
}

fn create_ingress(api: &Api, nodes: &[Host], certificate: &str, key: &str) {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": "web"},
        "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": certificate, "tls.key": key},
    });
    api.create("/api/v1/namespaces/default/secrets", &secret);

    let hosts: Vec<String> = nodes.iter().map(|node| host_name(node.name)).collect();
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": "web", "annotations": {"nginx.ingress.kubernetes.io/ssl-redirect": "false"}},
        "spec": {
            "tls": [{"hosts": hosts, "secretName": "web"}],
            "rules": Vec::from_iter(nodes.iter().map(ingress_rule)),
        },
    });
    api.create(
        "/apis/networking.k8s.io/v1/namespaces/default/ingresses",
        &ingress,
    );
}

fn ingress_rule(node: &Host) -> Value {
    let backend = json!({"service": {"name": pod_name(node), "port": {"name": "tcp"}}});
    let paths = [json!({"path": "/", "pathType": "Prefix", "backend": backend})];
    json!({"host": host_name(node.name), "http": {"paths": paths}})
}
