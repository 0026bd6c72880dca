use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use svcnet_model::wellknown::LABEL_MANAGED_BY;

use super::*;
use crate::endpoints::desired::{mirrored, selected};
use crate::endpoints::model::{Pod, Service};
use crate::endpoints::topology::HintsDisabledReason;

fn service(mut spec: Value) -> Service {
    let fields = spec.as_object_mut().unwrap();
    fields.entry("selector").or_insert(json!({"app": "nginx"}));
    fields
        .entry("ports")
        .or_insert(json!([{"port": 80, "targetPort": "http", "protocol": "TCP"}]));
    fields.entry("clusterIP").or_insert(json!("10.96.0.9"));
    fields.entry("ipFamilies").or_insert(json!(["IPv4"]));

    let object = json!({
        "metadata": {"name": "nginx", "namespace": "default", "uid": "svc-uid", "labels": {"team": "a"}},
        "spec": spec,
    });
    Service::from_object(&serde_json::from_value(object).unwrap())
}

fn pod(name: &str, ip: &str, ready: bool, port: i32) -> Pod {
    pod_in_phase("Running", name, ip, ready, port)
}

fn pod_in_phase(phase: &str, name: &str, ip: &str, ready: bool, port: i32) -> Pod {
    let object = json!({
        "metadata": {
            "name": name,
            "namespace": "default",
            "uid": format!("uid-{name}"),
            "labels": {"app": "nginx"},
        },
        "spec": {
            "nodeName": "n1",
            "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": port}]}],
        },
        "status": {
            "phase": phase,
            "podIP": ip,
            "podIPs": [{"ip": ip}, {"ip": "fd00::9"}],
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
        },
    });
    Pod::from_object(&serde_json::from_value(object).unwrap())
}

fn zone_of<'a>(node: &str) -> Option<&'a str> {
    if node == "n1" { Some("zone-a") } else { None }
}

fn desired(service: &Service, pods: &[Pod]) -> Desired {
    let pods: Vec<&Pod> = pods.iter().collect();
    selected(service, &pods, zone_of, |_, _| Err(HintsDisabledReason::OneZone))
}

/// The objects on a server.
#[derive(Default)]
struct FakeServer {
    slices: BTreeMap<String, (Version, Slice)>,
    endpoints: Option<(Version, Endpoints)>,
    writes: u64,
}

impl FakeServer {
    fn plan(&self, desired: &Desired) -> Vec<Operation> {
        let slices = self
            .slices
            .iter()
            .map(|(name, (version, slice))| (name.as_str(), (version, slice)));
        let observed = Observed {
            slices: slices.collect(),
            endpoints: self
                .endpoints
                .as_ref()
                .map(|(version, endpoints)| (version, endpoints)),
            orphan: None,
        };
        plan(&ObjectKey::new("default", "nginx"), desired, &observed)
    }

    /// Applies a plan like a server that rejects dangling references. Planning again must yield nothing.
    fn converge(&mut self, desired: &Desired) -> Vec<Operation> {
        let ops = self.plan(desired);
        for op in ops.clone() {
            self.writes += 1;
            let version = Version {
                uid: format!("u{}", self.writes),
                revision: self.writes.to_string(),
            };

            match op {
                Operation::WriteSlice {
                    name,
                    slice,
                    replaces,
                } => {
                    assert_eq!(
                        self.slices.get(&name).map(|(version, _)| version),
                        replaces.as_ref(),
                        "{name}"
                    );
                    let before = self.slices.insert(name, (version, slice.clone()));
                    assert!(
                        before.is_none_or(|(_, before)| before.family == slice.family),
                        "the family cannot change"
                    );
                }
                Operation::DeleteSlice { name, version } => {
                    assert_eq!(
                        self.slices.remove(&name).map(|(version, _)| version),
                        Some(version)
                    );
                }
                Operation::WriteEndpoints { endpoints, replaces } => {
                    assert_eq!(
                        self.endpoints.as_ref().map(|(version, _)| version),
                        replaces.as_ref()
                    );
                    self.endpoints = Some((version, endpoints));
                }
                Operation::DeleteEndpoints { version } => {
                    assert_eq!(self.endpoints.take().map(|(version, _)| version), Some(version));
                }
            }
        }

        assert_eq!(self.plan(desired), vec![], "nothing to do at the fixed point");
        ops
    }

    fn slice(&self) -> &Slice {
        let (_, slice) = self.slices.values().next().unwrap();
        slice
    }

    fn stored_endpoints(&self) -> &Endpoints {
        let (_, endpoints) = self.endpoints.as_ref().unwrap();
        endpoints
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Write {
    CreateSlice,
    UpdateSlice,
    DeleteSlice,
    CreateEndpoints,
    UpdateEndpoints,
    DeleteEndpoints,
}

impl Write {
    fn of(operation: &Operation) -> Self {
        match operation {
            Operation::WriteSlice { replaces: None, .. } => Self::CreateSlice,
            Operation::WriteSlice { .. } => Self::UpdateSlice,
            Operation::DeleteSlice { .. } => Self::DeleteSlice,
            Operation::WriteEndpoints { replaces: None, .. } => Self::CreateEndpoints,
            Operation::WriteEndpoints { .. } => Self::UpdateEndpoints,
            Operation::DeleteEndpoints { .. } => Self::DeleteEndpoints,
        }
    }
}

fn writes(ops: &[Operation]) -> Vec<Write> {
    ops.iter().map(Write::of).collect()
}

#[test]
fn a_service_without_pods_has_one_empty_slice() {
    let mut server = FakeServer::default();

    let ops = server.converge(&desired(&service(json!({})), &[]));
    let name = server.slices.keys().next().unwrap();
    assert_eq!(name.strip_prefix("nginx-").map(str::len), Some(5), "{name}");
    let plan = Plan {
        service: ObjectKey::new("default", "nginx"),
        trigger: None,
        ops,
    };
    assert_eq!(
        plan.to_string(),
        format!("create slice {name} IPv4 ports [] endpoints 0; create endpoints ready 0 not ready 0")
    );

    let ops = server.converge(&desired(&service(json!({})), &[pod("a", "10.244.1.5", true, 80)]));
    assert_eq!(
        writes(&ops),
        [Write::UpdateSlice, Write::UpdateEndpoints],
        "the empty one is filled"
    );
}

fn address(ip: &str, name: &str) -> Value {
    json!({
        "ip": ip,
        "nodeName": "n1",
        "targetRef": {"kind": "Pod", "namespace": "default", "name": name, "uid": format!("uid-{name}")},
    })
}

#[test]
fn slices_and_endpoints_are_written_as_kubernetes_does() {
    let mut server = FakeServer::default();
    server.converge(&desired(
        &service(json!({})),
        &[
            pod("a", "10.244.1.5", true, 80),
            pod("b", "10.244.1.6", false, 80),
        ],
    ));

    let object = serde_json::to_value(server.slice().to_object(Default::default())).unwrap();
    assert_eq!(
        object,
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "addressType": "IPv4",
            "metadata": {
                "annotations": {},
                "labels": {
                    "team": "a",
                    "kubernetes.io/service-name": "nginx",
                    "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
                },
                "ownerReferences": [{
                    "apiVersion": "v1",
                    "kind": "Service",
                    "name": "nginx",
                    "uid": "svc-uid",
                    "controller": true,
                    "blockOwnerDeletion": true,
                }],
            },
            "endpoints": [
                {
                    "addresses": ["10.244.1.5"],
                    "conditions": {"ready": true, "serving": true, "terminating": false},
                    "nodeName": "n1",
                    "zone": "zone-a",
                    "targetRef": {"kind": "Pod", "namespace": "default", "name": "a", "uid": "uid-a"},
                },
                {
                    "addresses": ["10.244.1.6"],
                    "conditions": {"ready": false, "serving": false, "terminating": false},
                    "nodeName": "n1",
                    "zone": "zone-a",
                    "targetRef": {"kind": "Pod", "namespace": "default", "name": "b", "uid": "uid-b"},
                },
            ],
            "ports": [{"name": "", "port": 80, "protocol": "TCP"}],
        })
    );

    let object = serde_json::to_value(server.stored_endpoints().to_object(Default::default())).unwrap();
    assert_eq!(
        object["subsets"],
        json!([{
            "addresses": [address("10.244.1.5", "a")],
            "notReadyAddresses": [address("10.244.1.6", "b")],
            "ports": [{"port": 80, "protocol": "TCP"}],
        }])
    );
    assert_eq!(
        object["metadata"]["labels"],
        json!({"team": "a", "endpoints.kubernetes.io/managed-by": "endpoint-controller"})
    );
}

#[test]
fn pods_that_name_their_port_differently_get_slices_of_their_own() {
    let mut server = FakeServer::default();
    let pods = [
        pod("a", "10.244.1.5", true, 80),
        pod("b", "10.244.1.6", true, 8080),
    ];

    let ops = server.converge(&desired(&service(json!({})), &pods));
    assert_eq!(
        writes(&ops),
        [Write::CreateSlice, Write::CreateSlice, Write::CreateEndpoints]
    );

    // Both have one port again: the endpoint of one slice moves to the other, and the empty slice is deleted.
    let pods = [pod("a", "10.244.1.5", true, 80), pod("b", "10.244.1.6", true, 80)];
    let ops = server.converge(&desired(&service(json!({})), &pods));
    assert_eq!(
        writes(&ops),
        [Write::UpdateSlice, Write::DeleteSlice, Write::UpdateEndpoints]
    );
    assert_eq!(server.slices.len(), 1);
}

#[test]
fn a_shutdown_drains_a_pod_only_if_another_one_takes_over() {
    for (node, ready, departing, terminating, is_drained) in [
        ("n2", true, false, false, true),
        ("n1", true, false, false, false),
        ("n2", false, false, false, false),
        ("n2", true, true, false, false),
        ("n2", true, false, true, false),
    ] {
        let mut own = pod("a", "10.244.1.5", true, 80);
        own.departing = true;
        let address = own.addresses[0];
        let mut other = pod("b", "10.244.2.5", ready, 80);
        other.node = Some(node.into());
        other.departing = departing;
        other.terminating = terminating;

        let mut server = FakeServer::default();
        server.converge(&desired(&service(json!({})), &[own, other]));

        let endpoints = &server.slice().endpoints;
        let endpoint = endpoints.iter().find(|e| e.address == address).unwrap();
        assert_eq!(
            (endpoint.ready, endpoint.serving, endpoint.terminating),
            (!is_drained, Some(true), Some(is_drained))
        );
        let listed = &server.stored_endpoints().subsets[0].ready;
        assert_eq!(listed.iter().any(|a| a.ip == address), !is_drained);
    }
}

#[test]
fn publishing_not_ready_addresses_makes_them_ready() {
    let mut server = FakeServer::default();
    let mut unready = pod("a", "10.244.1.5", false, 80);
    unready.terminating = true;

    server.converge(&desired(
        &service(json!({"publishNotReadyAddresses": true})),
        &[unready.clone()],
    ));
    let endpoint = &server.slice().endpoints[0];
    assert!(endpoint.ready);
    assert_eq!(endpoint.serving, Some(false));
    assert_eq!(endpoint.terminating, Some(true));
    assert_eq!(server.stored_endpoints().subsets[0].ready.len(), 1);

    server.converge(&desired(&service(json!({})), &[unready]));
    assert!(!server.slice().endpoints[0].ready);
    assert!(
        server.stored_endpoints().subsets.is_empty(),
        "Endpoints know no terminating pods"
    );
}

#[test]
fn both_families_have_slices() {
    let mut server = FakeServer::default();
    let dual = service(json!({"ipFamilies": ["IPv4", "IPv6"], "ports": [{"port": 80}]}));

    server.converge(&desired(&dual, &[pod("a", "10.244.1.5", true, 80)]));
    let families: Vec<Family> = server.slices.values().map(|(_, slice)| slice.family).collect();
    assert_eq!(families.len(), 2);
    assert!(families.contains(&Family::V6));

    server.converge(&desired(&service(json!({})), &[pod("a", "10.244.1.5", true, 80)]));
    assert_eq!(server.slices.len(), 1);
}

#[test]
fn finished_pods_and_pods_without_an_address_are_no_endpoints() {
    let finished = pod_in_phase("Succeeded", "a", "10.244.1.5", true, 80);
    let mut without_address = pod("b", "10.244.1.6", true, 80);
    without_address.addresses.clear();

    let Desired::Selected { groups, .. } = desired(&service(json!({})), &[finished, without_address]) else {
        panic!()
    };
    assert!(groups.iter().all(|group| group.endpoints.is_empty()));
}

#[test]
fn headless_services_are_marked_and_give_pods_their_names() {
    let mut server = FakeServer::default();
    let mut named = pod("a", "10.244.1.5", true, 80);
    named.dns_name = Some(Box::new(crate::endpoints::model::DnsName {
        hostname: "web-0".to_string(),
        subdomain: "nginx".to_string(),
    }));

    server.converge(&desired(
        &service(json!({"clusterIP": "None", "ports": []})),
        &[named],
    ));

    assert_eq!(
        server
            .slice()
            .labels
            .get("service.kubernetes.io/headless")
            .map(String::as_str),
        Some("")
    );
    assert_eq!(server.slice().endpoints[0].hostname.as_deref(), Some("web-0"));
    let endpoints = server.stored_endpoints();
    assert_eq!(endpoints.subsets[0].ready.len(), 1);
    assert_eq!(endpoints.subsets[0].ports.len(), 0);
}

#[test]
fn endpoints_beyond_a_thousand_are_cut_and_say_so() {
    let mut server = FakeServer::default();
    let mut pods: Vec<Pod> = (0..1200u32)
        .map(|n| {
            pod(
                &format!("p{n}"),
                &format!("10.244.{}.{}", n / 250, n % 250 + 1),
                true,
                80,
            )
        })
        .collect();

    server.converge(&desired(&service(json!({})), &pods));
    let lengths: Vec<usize> = server
        .slices
        .values()
        .map(|(_, slice)| slice.endpoints.len())
        .collect();
    assert_eq!(lengths.len(), 12);
    assert_eq!(lengths.iter().sum::<usize>(), 1200);

    let endpoints = server.stored_endpoints();
    assert_eq!(endpoints.subsets[0].ready.len(), 1000);
    assert_eq!(
        endpoints
            .annotations
            .get(ANNOTATION_OVER_CAPACITY)
            .map(String::as_str),
        Some("truncated")
    );

    pods.truncate(1000);
    let ops = server.converge(&desired(&service(json!({})), &pods));
    assert!(!writes(&ops).contains(&Write::CreateSlice));
    assert!(server.stored_endpoints().annotations.is_empty());
}

#[test]
fn one_pod_that_changes_rewrites_one_slice() {
    let mut server = FakeServer::default();
    let mut pods: Vec<Pod> = (0..250u32)
        .map(|n| pod(&format!("p{n}"), &format!("10.244.0.{n}"), true, 80))
        .collect();
    server.converge(&desired(&service(json!({})), &pods));

    pods[7].ready = false;
    let ops = server.converge(&desired(&service(json!({})), &pods));
    assert_eq!(writes(&ops), [Write::UpdateSlice, Write::UpdateEndpoints]);
}

fn endpoints(value: Value) -> Endpoints {
    Endpoints::from_object(&serde_json::from_value(value).unwrap())
}

#[test]
fn hand_made_endpoints_are_mirrored_and_left_alone() {
    let mut server = FakeServer::default();
    let user_managed = endpoints(json!({
        "metadata": {
            "name": "nginx",
            "labels": {"l": "1"},
            "annotations": {
                "a": "2",
                "endpoints.kubernetes.io/last-change-trigger-time": "2026-01-01T00:00:00Z",
            },
        },
        "subsets": [
            {
                "addresses": [{"ip": "192.168.1.23"}, {"ip": "fd00::23"}],
                "notReadyAddresses": [{"ip": "192.168.1.24"}],
                "ports": [{"port": 3306}],
            },
            {"addresses": [{"ip": "192.168.1.25"}], "ports": [{"port": 3306}]},
        ],
    }));

    server.endpoints = Some((
        Version {
            uid: "e".to_string(),
            revision: "1".to_string(),
        },
        user_managed.clone(),
    ));

    let ops = server.converge(&mirrored("nginx", "e", &user_managed));
    assert_eq!(
        writes(&ops),
        [Write::CreateSlice, Write::CreateSlice],
        "the Endpoints are not ours to write"
    );

    let (_, v4) = server
        .slices
        .values()
        .find(|(_, slice)| slice.family == Family::V4)
        .unwrap();
    assert_eq!(
        v4.labels.get(LABEL_MANAGED_BY).map(String::as_str),
        Some(MANAGER_MIRRORED)
    );
    assert!(v4.labels.contains_key("l"));
    assert_eq!(v4.annotations.len(), 1);
    assert_eq!(v4.owner.as_ref().unwrap().kind, "Endpoints");
    let ready: Vec<bool> = v4.endpoints.iter().map(|endpoint| endpoint.ready).collect();
    assert_eq!(ready, [true, false, true]);

    // The Service gets a selector: the mirrored slices are deleted, and the controller owns the Endpoints.
    let ops = server.converge(&desired(&service(json!({})), &[pod("a", "10.244.1.5", true, 80)]));
    assert!(writes(&ops).contains(&Write::DeleteSlice));
    assert!(writes(&ops).contains(&Write::UpdateEndpoints));
    let ready = server
        .stored_endpoints()
        .subsets
        .iter()
        .flat_map(|subset| &subset.ready);
    assert_eq!(ready.count(), 1);

    let ops = server.converge(&Desired::Nothing);
    assert_eq!(writes(&ops), [Write::DeleteSlice, Write::DeleteEndpoints]);
    assert!(server.slices.is_empty());
    assert!(server.endpoints.is_none());
}

#[test]
fn endpoints_can_opt_out_of_mirroring() {
    for metadata in [
        json!({"labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}}),
        json!({"annotations": {"control-plane.alpha.kubernetes.io/leader": "{}"}}),
    ] {
        let object = json!({"metadata": metadata, "subsets": [{"addresses": [{"ip": "1.2.3.4"}]}]});
        let Desired::Mirrored { groups, .. } = mirrored("nginx", "e", &endpoints(object)) else {
            panic!()
        };
        assert_eq!(groups, []);
    }
}

#[test]
fn names_are_the_same_each_time_and_not_taken() {
    let first = generate_name("nginx", "uid", Family::V4, &HashSet::new());
    assert_eq!(generate_name("nginx", "uid", Family::V4, &HashSet::new()), first);

    let second = generate_name("nginx", "uid", Family::V4, &[first.clone()].into());
    assert_ne!(first, second);
    assert_ne!(
        generate_name("nginx", "other", Family::V4, &HashSet::new()),
        first
    );
    assert!(generate_name(&"x".repeat(63), "u", Family::V4, &HashSet::new()).len() <= 63);
}

/// Returns the hints of each written endpoint, by its address.
fn hints(distribution: &str, pods: &[Pod]) -> Value {
    let service = service(json!({"trafficDistribution": distribution}));
    let mut server = FakeServer::default();
    server.converge(&desired(&service, pods));

    let mut hints = json!({});
    for (_, slice) in server.slices.values() {
        for endpoint in slice
            .to_object(ObjectMeta::default())
            .endpoints
            .unwrap_or_default()
        {
            hints[&endpoint.addresses[0]] = json!(endpoint.hints);
        }
    }
    hints
}

#[test]
fn traffic_distribution_becomes_hints_of_ready_endpoints() {
    let mut on_other_node = pod("c", "10.244.2.4", true, 80);
    on_other_node.node = Some("n2".to_string());
    let pods = [
        pod("a", "10.244.1.2", true, 80),
        pod("b", "10.244.1.3", false, 80),
        on_other_node,
    ];

    let same_zone = json!({
        "10.244.1.2": {"forZones": [{"name": "zone-a"}]},
        "10.244.1.3": null,
        "10.244.2.4": null,
    });
    assert_eq!(hints("PreferClose", &pods), same_zone);
    assert_eq!(hints("PreferSameZone", &pods), same_zone);

    let same_node = json!({
        "10.244.1.2": {
            "forZones": [{"name": "zone-a"}],
            "forNodes": [{"name": "n1"}],
        },
        "10.244.1.3": null,
        "10.244.2.4": {"forNodes": [{"name": "n2"}]},
    });
    assert_eq!(hints("PreferSameNode", &pods), same_node);

    let none = json!({"10.244.1.2": null, "10.244.1.3": null, "10.244.2.4": null});
    assert_eq!(hints("", &pods), none);
}

#[test]
fn outdated_hints_are_removed() {
    let pods = [pod("a", "10.244.1.2", true, 80)];
    let mut server = FakeServer::default();
    server.converge(&desired(
        &service(json!({ "trafficDistribution": "PreferClose" })),
        &pods,
    ));

    let ops = server.converge(&desired(&service(json!({})), &pods));
    assert_eq!(writes(&ops), [Write::UpdateSlice]);
}

/// Servers of different versions must choose the same name for a slice.
#[test]
fn the_hash_in_a_name_is_fixed() {
    assert_eq!(name_hash(b"uid/IPv4/0"), 0x00f5_f5d5_0706_48fa);
}
