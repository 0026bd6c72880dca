use std::collections::HashMap;

use proptest::prelude::*;
use serde_json::json;
use svcnet_api::registry;

use super::*;

const DUAL: &str = "10.0.0.0/24,fd00::/112";

fn new_allocator(cidrs: &str, ports: &str) -> ServiceAllocator {
    ServiceAllocator::new(&cidrs.parse().unwrap(), ports.parse().unwrap(), &[]).unwrap()
}

fn kind() -> &'static Kind {
    registry::by_kind("v1", "Service").unwrap()
}

type AdmissionResult = Result<Option<Box<dyn Reservation>>, ApiError>;

fn admit(
    allocator: &ServiceAllocator,
    operation: Operation,
    old: Option<&Value>,
    mut new: Option<&mut Value>,
    dry_run: bool,
) -> AdmissionResult {
    let request = Request {
        operation,
        kind: kind(),
        namespace: "default",
        name: "a",
        old,
        dry_run,
    };
    // The server applies the defaults before admission.
    if let Some(new) = &mut new {
        (kind().default)(new, old);
    }

    allocator.admit(&request, new)
}

fn create(allocator: &ServiceAllocator, spec: Value) -> Result<Value, ApiError> {
    let mut new = json!({"metadata": {"name": "a"}, "spec": spec});
    let reservation = admit(allocator, Operation::Create, None, Some(&mut new), false)?;
    if let Some(reservation) = reservation {
        reservation.commit();
    }
    Ok(new)
}

fn update(allocator: &ServiceAllocator, old: &Value, spec: Value) -> Result<Value, ApiError> {
    let mut new = json!({"metadata": {"name": "a"}, "spec": spec});
    let reservation = admit(allocator, Operation::Update, Some(old), Some(&mut new), false)?;
    if let Some(reservation) = reservation {
        reservation.commit();
    }
    Ok(new)
}

fn delete(allocator: &ServiceAllocator, old: &Value) {
    admit(allocator, Operation::Delete, Some(old), None, false)
        .unwrap()
        .unwrap()
        .commit();
}

fn node_port(service: &Value, index: usize) -> i64 {
    service["spec"]["ports"][index]["nodePort"]
        .as_i64()
        .unwrap_or_default()
}

#[test]
fn a_plain_service_gets_an_address_and_no_node_port() {
    let allocator = new_allocator("10.96.0.0/12", "30000-32767");
    let service = create(&allocator, json!({"ports": [{"port": 80}]})).unwrap();

    let spec = &service["spec"];
    let address: IpAddr = spec["clusterIP"].as_str().unwrap().parse().unwrap();
    assert!("10.96.0.0/12".parse::<IpNet>().unwrap().contains(&address));
    assert_eq!(spec["clusterIPs"], json!([spec["clusterIP"]]));
    assert_eq!(spec["ipFamilies"], json!(["IPv4"]));
    assert_eq!(spec["ipFamilyPolicy"], json!("SingleStack"));
    assert_eq!(node_port(&service, 0), 0);
}

#[test]
fn refused_addresses_get_the_messages_of_kubernetes() {
    let allocator = new_allocator("10.0.0.0/24", "30000-32767");
    create(&allocator, json!({"clusterIP": "10.0.0.7"})).unwrap();

    assert_eq!(
        create(&allocator, json!({"clusterIP": "10.0.0.7"}))
            .unwrap_err()
            .message,
        "Service \"a\" is invalid: spec.clusterIPs: Invalid value: []string{\"10.0.0.7\"}: failed to \
         allocate IP 10.0.0.7: provided IP is already allocated"
    );

    for outside in ["10.0.1.1", "10.0.0.0", "10.0.0.255"] {
        assert_eq!(
            create(&allocator, json!({"clusterIP": outside}))
                .unwrap_err()
                .message,
            format!(
                "Service \"a\" is invalid: spec.clusterIPs: Invalid value: []string{{\"{outside}\"}}: \
                 failed to allocate IP {outside}: provided IP is not in the valid range. The range of valid \
                 IPs is 10.0.0.0/24"
            )
        );
    }

    let tiny = new_allocator("10.0.0.0/30", "30000-32767");
    create(&tiny, json!({})).unwrap();
    create(&tiny, json!({})).unwrap();
    assert_eq!(
        create(&tiny, json!({})).unwrap_err().message,
        "Internal error occurred: failed to allocate a serviceIP: range is full"
    );
}

fn node_port_spec(port: i64) -> Value {
    json!({
        "type": "NodePort",
        "ports": [{"port": 80, "protocol": "TCP", "nodePort": port}],
    })
}

#[test]
fn refused_node_ports_get_the_messages_of_kubernetes() {
    let allocator = new_allocator("10.0.0.0/24", "30000-30001");
    let prefix = "Service \"a\" is invalid: spec.ports[0].nodePort: Invalid value";

    assert_eq!(
        create(&allocator, node_port_spec(20000)).unwrap_err().message,
        format!(
            "{prefix}: 20000: provided port is not in the valid range. The range of valid ports is \
             30000-30001"
        )
    );

    create(&allocator, node_port_spec(30000)).unwrap();
    let udp = json!({
        "type": "NodePort",
        "ports": [{"port": 53, "protocol": "UDP", "nodePort": 30000}],
    });
    assert_eq!(
        create(&allocator, udp).unwrap_err().message,
        format!("{prefix}: 30000: provided port is already allocated")
    );

    create(&allocator, json!({"type": "NodePort", "ports": [{"port": 80}]})).unwrap();
    assert_eq!(
        create(&allocator, json!({"type": "NodePort", "ports": [{"port": 80}]}))
            .unwrap_err()
            .message,
        "Internal error occurred: failed to allocate a nodePort: range is full"
    );
}

#[test]
fn a_refused_write_takes_nothing() {
    let allocator = new_allocator("10.0.0.0/30", "30000-30000");
    let both = json!({
        "type": "NodePort",
        "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 81}],
    });
    create(&allocator, both).unwrap_err();

    create(&allocator, json!({"type": "NodePort", "ports": [{"port": 80}]})).unwrap();
    create(&allocator, json!({})).unwrap();
    assert!(create(&allocator, json!({})).is_err());
}

#[test]
fn tcp_and_udp_of_one_port_share_a_number() {
    let allocator = new_allocator("10.0.0.0/24", "30000-32767");
    let ports = json!([
        {"name": "t", "port": 53, "protocol": "TCP"},
        {"name": "u", "port": 53, "protocol": "UDP"},
        {"name": "m", "port": 9153, "protocol": "TCP"},
    ]);

    let service = create(&allocator, json!({"type": "NodePort", "ports": ports})).unwrap();
    assert_eq!(node_port(&service, 0), node_port(&service, 1));
    assert_ne!(node_port(&service, 0), node_port(&service, 2));

    let requested = json!([
        {"name": "t", "port": 53, "protocol": "TCP"},
        {"name": "u", "port": 53, "protocol": "UDP", "nodePort": 30005},
    ]);
    let service = create(&allocator, json!({"type": "NodePort", "ports": requested})).unwrap();
    assert_eq!(node_port(&service, 0), 30005);
    assert_eq!(node_port(&service, 1), 30005);
}

#[test]
fn types_without_an_address_get_none() {
    let allocator = new_allocator("10.0.0.0/24", "30000-32767");
    let external = create(
        &allocator,
        json!({"type": "ExternalName", "externalName": "a.example"}),
    )
    .unwrap();
    for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        assert!(external["spec"].get(field).is_none(), "{field}");
    }

    let headless = create(&allocator, json!({"clusterIP": "None", "selector": {"a": "b"}})).unwrap();
    assert_eq!(headless["spec"]["clusterIPs"], json!(["None"]));
    assert_eq!(headless["spec"]["ipFamilies"], json!(["IPv4"]));
}

#[test]
fn load_balancers_may_do_without_node_ports() {
    let allocator = new_allocator("10.0.0.0/24", "30000-32767");
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "nodePort": 30500}]);
    let spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports});
    let service = create(&allocator, spec).unwrap();
    assert_eq!(node_port(&service, 0), 0);
    assert_eq!(node_port(&service, 1), 30500);

    let local_spec = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "ports": [{"port": 80}],
    });
    let service = create(&allocator, local_spec).unwrap();
    let health = service["spec"]["healthCheckNodePort"].as_i64().unwrap();
    assert!((30000..=32767).contains(&health));
    assert_ne!(health, node_port(&service, 0));

    let conflicting =
        json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30500});
    assert_eq!(
        create(&allocator, conflicting).unwrap_err().message,
        "Internal error occurred: failed to allocate requested HealthCheck NodePort 30500: provided port \
         is already allocated"
    );
}

#[test]
fn a_change_of_type_frees_unused_allocations() {
    let allocator = new_allocator("10.0.0.0/30", "30000-30000");
    create(&allocator, json!({})).unwrap();
    let service = create(&allocator, json!({"type": "NodePort", "ports": [{"port": 80}]})).unwrap();
    assert_eq!(node_port(&service, 0), 30000);

    let mut spec = service["spec"].clone();
    spec["type"] = json!("ClusterIP");
    let plain = update(&allocator, &service, spec).unwrap();
    assert_eq!(node_port(&plain, 0), 0);
    assert_eq!(plain["spec"]["clusterIP"], service["spec"]["clusterIP"]);
    assert!(
        create(&allocator, json!({})).is_err(),
        "the address is still held"
    );

    let mut spec = plain["spec"].clone();
    spec["type"] = json!("ExternalName");
    let external = update(&allocator, &plain, spec).unwrap();
    assert!(external["spec"].get("clusterIP").is_none());

    let freed = create(&allocator, json!({"type": "NodePort", "ports": [{"port": 80}]})).unwrap();
    assert_eq!(freed["spec"]["clusterIP"], service["spec"]["clusterIP"]);
    assert_eq!(node_port(&freed, 0), 30000);
}

#[test]
fn an_update_keeps_what_it_has() {
    let allocator = new_allocator("10.0.0.0/24", "30000-32767");
    let service = create(
        &allocator,
        json!({"type": "NodePort", "ports": [{"name": "a", "port": 80}]}),
    )
    .unwrap();

    let new = json!({
        "type": "NodePort",
        "ports": [{"name": "a", "port": 8080}, {"name": "b", "port": 81}],
    });
    let changed = update(&allocator, &service, new).unwrap();
    assert_eq!(node_port(&changed, 0), node_port(&service, 0));
    assert_ne!(node_port(&changed, 1), 0);
    assert_ne!(node_port(&changed, 1), node_port(&service, 0));
    assert_eq!(changed["spec"]["clusterIP"], service["spec"]["clusterIP"]);

    // Validation refuses changes of the address.
    for other in ["10.0.0.9", "192.0.2.1"] {
        let mut spec = service["spec"].clone();
        spec["clusterIP"] = json!(other);
        assert_eq!(
            update(&allocator, &service, spec).unwrap()["spec"]["clusterIPs"],
            json!([other])
        );

        let created = create(&allocator, json!({"clusterIP": "10.0.0.9"})).unwrap();
        delete(&allocator, &created);
    }
}

#[test]
fn dual_stack_is_gained_and_given_up() {
    let allocator = new_allocator(DUAL, "30000-32767");
    let service = create(&allocator, json!({"ports": [{"port": 80}]})).unwrap();

    let mut spec = service["spec"].clone();
    spec["ipFamilyPolicy"] = json!("RequireDualStack");
    let dual = update(&allocator, &service, spec.clone()).unwrap();
    let ips = dual["spec"]["clusterIPs"].as_array().unwrap().clone();
    assert_eq!(ips.len(), 2);
    assert_eq!(ips[0], service["spec"]["clusterIP"]);
    assert!(ips[1].as_str().unwrap().starts_with("fd00::"));
    assert_eq!(dual["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));

    let mut spec = dual["spec"].clone();
    spec["ipFamilyPolicy"] = json!("SingleStack");
    let single = update(&allocator, &dual, spec).unwrap();
    assert_eq!(single["spec"]["clusterIPs"], json!([ips[0]]));
    create(&allocator, json!({"clusterIP": ips[1]})).expect("the second address is free again");
}

/// The only claim of an object.
fn claim(allocator: &ServiceAllocator, api_version: &str, kind: &str, object: Value) -> String {
    let claims = allocator.claims(registry::by_kind(api_version, kind).unwrap(), &object);
    assert_eq!(claims.len(), 1, "{claims:?}");
    claims[0].clone()
}

fn host_ports_claim(allocator: &ServiceAllocator, ports: &str) -> String {
    let annotations = json!({"svcnet.io/host-ports": ports});
    let node = json!({"metadata": {"name": "n-1", "annotations": annotations}});
    claim(allocator, "v1", "Node", node)
}

fn create_with_address(allocator: &ServiceAllocator, address: &str) -> Result<Value, ApiError> {
    create(allocator, json!({"ports": [{"port": 80}], "clusterIP": address}))
}

/// Applies the claims of one server to another.
#[test]
fn servers_follow_each_others_ranges_addresses_and_taken_ports() {
    let allocator = new_allocator("10.96.0.0/28", "30000-30010");

    let v1 = "networking.k8s.io/v1";

    let more = json!({
        "metadata": {"name": "more-of-it"},
        "spec": {"cidrs": ["10.200.0.0/28"]},
    });
    let network = claim(&allocator, v1, "ServiceCIDR", more);
    assert!(create_with_address(&allocator, "10.200.0.5").is_err());

    allocator.observe(&network, true);
    create_with_address(&allocator, "10.200.0.5").unwrap();

    allocator.observe(&network, false);
    assert!(
        create_with_address(&allocator, "10.200.0.6").is_err(),
        "its object is being deleted elsewhere"
    );

    let foreign = json!({
        "metadata": {"name": "10.96.0.9"},
        "spec": {"parentRef": {"group": "x.io", "resource": "things"}},
    });
    let address = claim(&allocator, v1, "IPAddress", foreign);
    allocator.observe(&address, true);
    assert!(create_with_address(&allocator, "10.96.0.9").is_err());
    allocator.observe(&address, false);
    create_with_address(&allocator, "10.96.0.9").unwrap();

    let previous = host_ports_claim(&allocator, "30001");
    let listening = host_ports_claim(&allocator, "30003,30004");

    allocator.observe(&previous, true);

    // The claims of one transaction may arrive in any order.
    allocator.observe(&listening, true);
    allocator.observe(&previous, false);

    let mut assigned = Vec::new();
    for _ in 0..9 {
        let service = create(&allocator, json!({"type": "NodePort", "ports": [{"port": 80}]})).unwrap();
        assigned.push(node_port(&service, 0));
    }
    assert!(assigned.contains(&30001), "{assigned:?}");
    assert!(!assigned.contains(&30003), "{assigned:?}");
    assert!(!assigned.contains(&30004), "{assigned:?}");
}

#[test]
fn dry_runs_show_and_take_nothing() {
    let allocator = new_allocator("10.0.0.0/30", "30000-30000");
    for _ in 0..5 {
        let mut new = json!({"spec": {"type": "NodePort", "ports": [{"port": 80}]}});
        assert!(
            admit(&allocator, Operation::Create, None, Some(&mut new), true)
                .unwrap()
                .is_none()
        );
        assert_eq!(node_port(&new, 0), 30000);
    }
}

fn stored_service(ip: &str, port: i64) -> Value {
    json!({
        "metadata": {"name": "a", "namespace": "default"},
        "spec": {
            "type": "NodePort",
            "clusterIP": ip,
            "clusterIPs": [ip],
            "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "SingleStack",
            "ports": [{"port": 80, "nodePort": port}],
        },
    })
}

#[test]
fn restored_services_keep_what_the_ranges_no_longer_allow() {
    let allocator = new_allocator("10.0.0.0/24", "30000-30010");
    let outside = stored_service("10.1.0.1", 33333);

    allocator.restore(kind(), &outside);
    allocator.restore(kind(), &stored_service("10.0.0.1", 30001));
    allocator.restore(kind(), &stored_service("10.0.0.1", 30001));

    let warnings: Vec<String> = allocator
        .take_warnings()
        .iter()
        .map(|restored| format!("{}: {}", restored.warning.reason(), restored.warning))
        .collect();
    assert_eq!(
        warnings,
        [
            "ClusterIPOutOfRange: Cluster IP 10.1.0.1 is not within the service CIDR 10.0.0.0/24; please \
             recreate service",
            "PortOutOfRange: Port 33333 is not within the port range 30000-30010; please recreate service",
            "ClusterIPAlreadyAllocated: Cluster IP 10.0.0.1 was assigned to multiple services; please \
             recreate service",
            "PortAlreadyAllocated: Port 30001 was assigned to multiple services; please recreate service",
        ]
    );

    let mut spec = outside["spec"].clone();
    spec["sessionAffinity"] = json!("ClientIP");
    let kept = update(&allocator, &outside, spec).expect("what it has, it may keep");
    assert_eq!(node_port(&kept, 0), 33333);
    assert!(create(&allocator, json!({"clusterIP": "10.0.0.1"})).is_err());
}

/// Any write of one of a few Services.
#[derive(Debug, Clone)]
struct Write {
    service: usize,
    spec: Value,
    is_deletion: bool,
    is_committed: bool,
}

fn writes() -> impl Strategy<Value = Vec<Write>> {
    let type_ = prop::sample::select(vec!["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"]);
    let policy = prop::sample::select(vec!["SingleStack", "PreferDualStack", "RequireDualStack"]);
    let protocol = prop::sample::select(vec!["TCP", "UDP", "SCTP"]);
    let port = (1i64..4, protocol, prop::option::of(30000i64..30012));
    let write = (
        0usize..5,
        type_,
        policy,
        prop::collection::vec(port, 0..4),
        any::<[bool; 4]>(),
        0u8..9,
        prop::option::of(30000i64..30012),
    );

    let write = write.prop_map(
        |(
            service,
            type_,
            policy,
            ports,
            [is_deletion, is_committed, is_local, requests_address],
            ip,
            health,
        )| {
            let mut service_ports = Vec::new();
            for (index, (number, protocol, node_port)) in ports.into_iter().enumerate() {
                let mut port = json!({"name": format!("p{index}"), "port": number, "protocol": protocol});
                if let Some(node_port) = node_port {
                    port["nodePort"] = json!(node_port);
                }
                service_ports.push(port);
            }

            let mut spec = json!({"type": type_, "ports": service_ports});
            if type_ == "ExternalName" {
                spec["externalName"] = json!("a.example");
            } else {
                spec["ipFamilyPolicy"] = json!(policy);
                if requests_address {
                    spec["clusterIP"] = json!(format!("10.0.0.{ip}"));
                }
            }

            if is_local && matches!(type_, "NodePort" | "LoadBalancer") {
                spec["externalTrafficPolicy"] = json!("Local");
            }
            if is_local
                && type_ == "LoadBalancer"
                && let Some(health) = health
            {
                spec["healthCheckNodePort"] = json!(health);
            }

            Write {
                service,
                spec,
                is_deletion,
                is_committed,
            }
        },
    );
    prop::collection::vec(write, 0..60)
}

proptest! {
    /// After any writes, refusals and rollbacks, no number is allocated twice, and the state equals one that
    /// is rebuilt from the stored objects.
    #[test]
    fn live_state_is_restored_state(steps in writes()) {
        let live = new_allocator(DUAL, "30000-30011");
        let mut stored: HashMap<usize, Value> = HashMap::new();

        for write in steps {
            let old = stored.get(&write.service).cloned();
            let mut new = json!({"metadata": {"name": "a", "namespace": "default"}, "spec": write.spec});

            let outcome = match (&old, write.is_deletion) {
                (Some(old), true) => admit(&live, Operation::Delete, Some(old), None, false),
                (Some(old), false) => admit(&live, Operation::Update, Some(old), Some(&mut new), false),
                (None, _) => admit(&live, Operation::Create, None, Some(&mut new), false),
            };
            let Ok(Some(reservation)) = outcome else { continue };

            let is_deletion = write.is_deletion && old.is_some();
            if !write.is_committed || (!is_deletion && !kind().validate(&new, old.as_ref()).is_empty()) {
                continue;
            }

            reservation.commit();
            if is_deletion {
                stored.remove(&write.service);
            } else {
                stored.insert(write.service, new);
            }
        }

        let restored = new_allocator(DUAL, "30000-30011");
        for service in stored.values() {
            restored.restore(kind(), service);
        }
        prop_assert_eq!(restored.take_warnings(), vec![]);

        let live = live.allocators.lock();
        let restored = restored.allocators.lock();
        prop_assert_eq!(&live.addresses, &restored.addresses);
        prop_assert_eq!(&live.ports, &restored.ports);
    }
}
