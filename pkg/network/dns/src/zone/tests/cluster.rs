//! Objects for the tests of zones.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, PodIP, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_model::types::pod::{Pod, PodStatus};

use crate::config::PodRecords;
use crate::wire::{Answer, RecordType};
use crate::zone::{Question, Settings, Verdict, View, Zone};

pub(super) fn meta(namespace: &str, name: &str) -> ObjectMeta {
    ObjectMeta {
        namespace: Some(namespace.into()),
        name: Some(name.into()),
        ..ObjectMeta::default()
    }
}

/// A Service with these addresses. As in the API, the address `None` makes it headless.
pub(super) fn service(namespace: &str, name: &str, addresses: &[&str], ports: &[ServicePort]) -> Service {
    let spec = ServiceSpec {
        cluster_ip: addresses.first().map(|ip| (*ip).to_string()),
        cluster_ips: Some(addresses.iter().map(|ip| (*ip).to_string()).collect()),
        ports: Some(ports.to_vec()),
        ..ServiceSpec::default()
    };
    Service {
        metadata: meta(namespace, name),
        spec: Some(spec),
        ..Service::default()
    }
}

pub(super) fn external(namespace: &str, name: &str, target: &str) -> Service {
    let spec = ServiceSpec {
        type_: Some("ExternalName".into()),
        external_name: Some(target.into()),
        ..ServiceSpec::default()
    };
    Service {
        metadata: meta(namespace, name),
        spec: Some(spec),
        ..Service::default()
    }
}

fn unnamed_tcp(number: i32) -> ServicePort {
    ServicePort {
        protocol: Some("TCP".into()),
        port: number,
        ..ServicePort::default()
    }
}

pub(super) fn tcp(name: &str, number: i32) -> ServicePort {
    ServicePort {
        name: Some(name.into()),
        ..unnamed_tcp(number)
    }
}

fn udp(name: &str, number: i32) -> ServicePort {
    ServicePort {
        protocol: Some("UDP".into()),
        ..tcp(name, number)
    }
}

/// A slice with the address family of its first endpoint.
pub(super) fn slice(
    namespace: &str,
    service: &str,
    name: &str,
    endpoints: &[Endpoint],
    ports: &[ServicePort],
) -> EndpointSlice {
    let labels = BTreeMap::from([("kubernetes.io/service-name".to_string(), service.to_string())]);
    let v6 = endpoints
        .first()
        .is_some_and(|endpoint| endpoint.addresses[0].contains(':'));
    EndpointSlice {
        address_type: if v6 { "IPv6" } else { "IPv4" }.to_string(),
        endpoints: Some(endpoints.to_vec()),
        metadata: ObjectMeta {
            labels: Some(labels),
            ..meta(namespace, name)
        },
        ports: Some(ports.iter().map(endpoint_port).collect()),
    }
}

fn endpoint(address: &str, is_ready: bool) -> Endpoint {
    let conditions = EndpointConditions {
        ready: Some(is_ready),
        ..EndpointConditions::default()
    };
    Endpoint {
        addresses: vec![address.to_string()],
        conditions: Some(conditions),
        ..Endpoint::default()
    }
}

pub(super) fn ready(address: &str) -> Endpoint {
    endpoint(address, true)
}

pub(super) fn not_ready(address: &str) -> Endpoint {
    endpoint(address, false)
}

/// A ready endpoint with a hostname.
pub(super) fn named(address: &str, hostname: &str) -> Endpoint {
    Endpoint {
        hostname: Some(hostname.into()),
        ..ready(address)
    }
}

fn endpoint_port(port: &ServicePort) -> EndpointPort {
    EndpointPort {
        name: port.name.clone(),
        protocol: port.protocol.clone(),
        port: Some(port.port),
        ..EndpointPort::default()
    }
}

pub(super) fn namespace(name: &str) -> Namespace {
    Namespace {
        metadata: ObjectMeta {
            name: Some(name.into()),
            ..ObjectMeta::default()
        },
        ..Namespace::default()
    }
}

pub(super) fn pod(namespace: &str, name: &str, addresses: &[&str]) -> Pod {
    let status = PodStatus {
        phase: Some("Running".into()),
        pod_ip: addresses.first().map(|ip| (*ip).to_string()),
        pod_ips: Some(
            addresses
                .iter()
                .map(|ip| PodIP {
                    ip: (*ip).to_string(),
                })
                .collect(),
        ),
        ..PodStatus::default()
    };
    Pod {
        metadata: meta(namespace, name),
        status: Some(status),
        ..Pod::default()
    }
}

pub(super) fn settings() -> Settings {
    Settings {
        apex: "cluster.local".parse().unwrap(),
        ttl: 30,
        servers: ["10.96.0.10".parse().unwrap()].into(),
        pods: PodRecords::Verified,
    }
}

/// A cluster with an object of every kind.
pub(super) fn example() -> Zone {
    let mut view = View::default();
    for name in ["default", "kube-system", "prod", "empty"] {
        view.apply_namespace(&namespace(name));
    }

    let dual = ["10.96.0.80", "fd00:96::80"];
    for object in [
        service("default", "kubernetes", &["10.96.0.1"], &[tcp("https", 443)]),
        service(
            "default",
            "web",
            &["10.96.0.20"],
            &[tcp("http", 80), udp("dns", 53)],
        ),
        service("default", "dual", &dual, &[unnamed_tcp(80)]),
        service("default", "unallocated", &[""], &[tcp("http", 80)]),
        service("prod", "db", &["None"], &[tcp("mysql", 3306)]),
        service("prod", "starting", &["None"], &[tcp("http", 80)]),
        service("prod", "six", &["None"], &[tcp("http", 80)]),
        external("default", "out", "www.Example.com"),
        external("default", "alias", "web.default.svc.cluster.local"),
        external("default", "alias-of-alias", "alias.default.svc.cluster.local."),
        external("default", "to-nothing", "gone.default.svc.cluster.local"),
        external("default", "ping", "pong.default.svc.cluster.local"),
        external("default", "pong", "ping.default.svc.cluster.local"),
        external("default", "broken", "no..name"),
    ] {
        view.apply_service(&object);
    }

    let mut early = service("prod", "early", &["None"], &[]);
    early.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
    view.apply_service(&early);

    for object in [
        slice(
            "default",
            "web",
            "web-1",
            &[ready("10.244.1.2"), named("10.244.2.2", "zwei")],
            &[tcp("http", 8080)],
        ),
        slice(
            "prod",
            "db",
            "db-1",
            &[named("10.244.1.3", "db-0"), named("10.244.2.3", "db-1")],
            &[tcp("mysql", 3307)],
        ),
        slice(
            "prod",
            "db",
            "db-2",
            &[ready("10.244.3.3"), not_ready("10.244.3.4")],
            &[tcp("mysql", 3307)],
        ),
        slice(
            "prod",
            "starting",
            "starting-1",
            &[not_ready("10.244.1.4")],
            &[tcp("http", 80)],
        ),
        slice(
            "prod",
            "six",
            "six-1",
            &[ready("fd00:244::1")],
            &[tcp("http", 80)],
        ),
        slice("prod", "early", "early-1", &[not_ready("10.244.1.5")], &[]),
    ] {
        view.apply_slice(&object);
    }

    view.apply_pod(&pod("default", "web-a", &["10.244.1.2", "fd00:244::12"]));

    let zone = Zone::empty(settings());
    let plan = view.plan(&zone);
    zone.with(plan, 7).into_synced()
}

pub(super) fn query(zone: &Zone, name: &str, record_type: RecordType) -> Verdict {
    let name: crate::name::Name = name.parse().unwrap();
    zone.answer(Question {
        name: name.wire(),
        record_type,
        rotation: 0,
    })
}

/// The zone's answer, which must need no upstream.
pub(super) fn local_answer(zone: &Zone, name: &str, record_type: RecordType) -> Answer {
    match query(zone, name, record_type) {
        Verdict::Ours {
            answer, chase: None, ..
        } => answer,
        other => panic!("the zone alone does not answer {name} {record_type}: {other:?}"),
    }
}

pub(super) fn answer_text(zone: &Zone, name: &str, record_type: RecordType) -> String {
    local_answer(zone, name, record_type).to_string()
}
