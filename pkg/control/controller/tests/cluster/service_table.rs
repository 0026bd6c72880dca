//! How kube-apiserver allocates for Services, row by row, through the same steps as a write to the server:
//! defaults, allocation, validation.

use serde_json::{Value, json};
use svcnet_api::{Admission, ApiError, Kind, Operation, Request, registry};
use svcnet_controller::alloc::ServiceAllocator;

const SINGLE: &str = "10.0.0.0/24";
const DUAL: &str = "10.0.0.0/24,fd00::/112";
const PORTS: &str = "30000-32767";

struct Server {
    allocator: ServiceAllocator,
}

fn kind() -> &'static Kind {
    registry::by_kind("v1", "Service").unwrap()
}

impl Server {
    fn new(cidrs: &str, ports: &str) -> Self {
        let allocator = ServiceAllocator::new(&cidrs.parse().unwrap(), ports.parse().unwrap(), &[]).unwrap();
        Self { allocator }
    }

    fn write(&self, old: Option<&Value>, spec: &Value, dry_run: bool) -> Result<Value, ApiError> {
        let mut new = json!({"metadata": {"name": "a", "namespace": "default"}, "spec": spec});
        (kind().default)(&mut new, old);

        let request = Request {
            operation: if old.is_some() {
                Operation::Update
            } else {
                Operation::Create
            },
            kind: kind(),
            namespace: "default",
            name: "a",
            old,
            dry_run,
        };

        let reservation = self.allocator.admit(&request, Some(&mut new))?;
        let errors = kind().validate(&new, old);
        if !errors.is_empty() {
            return Err(ApiError::invalid(kind(), "a", &errors));
        }
        if let Some(reservation) = reservation {
            reservation.commit();
        }
        Ok(new)
    }

    fn create(&self, spec: Value) -> Value {
        self.write(None, &spec, false).unwrap()
    }

    fn update(&self, old: &Value, changes: &Value) -> Result<Value, ApiError> {
        let mut spec = old["spec"].clone();
        for (key, value) in changes.as_object().unwrap() {
            if value.is_null() {
                spec.as_object_mut().unwrap().remove(key);
            } else {
                spec[key] = value.clone();
            }
        }
        self.write(Some(old), &spec, false)
    }

    fn create_error(&self, spec: Value) -> String {
        self.write(None, &spec, false).unwrap_err().message
    }
}

fn ports(type_: &str, ports: Value) -> Value {
    json!({"type": type_, "ports": ports})
}

fn with_one_port(type_: &str) -> Value {
    ports(type_, json!([{"port": 80}]))
}

fn node_ports(service: &Value) -> Vec<i64> {
    let all = service["spec"]["ports"].as_array().unwrap();
    all.iter().filter_map(|p| p["nodePort"].as_i64()).collect()
}

fn node_port_spec(port: i64) -> Value {
    ports("NodePort", json!([{"port": 80, "nodePort": port}]))
}

#[test]
fn node_port_range_and_its_refusals() {
    let server = Server::new(SINGLE, "30000:30017");
    let prefix = "Service \"a\" is invalid: spec.ports[0].nodePort: Invalid value";

    assert_eq!(
        server.create_error(node_port_spec(20000)),
        format!(
            "{prefix}: 20000: provided port is not in the valid range. The range of valid ports is \
             30000-30017"
        )
    );

    server.create(node_port_spec(30003));
    assert_eq!(
        server.create_error(node_port_spec(30003)),
        format!("{prefix}: 30003: provided port is already allocated")
    );

    // Node ports are allocated by number, so the other protocol conflicts too.
    let udp = json!([{"port": 53, "protocol": "UDP", "nodePort": 30003}]);
    assert_eq!(
        server.create_error(ports("NodePort", udp)),
        format!("{prefix}: 30003: provided port is already allocated")
    );

    for _ in 0..17 {
        server.create(with_one_port("NodePort"));
    }
    assert_eq!(
        server.create_error(with_one_port("NodePort")),
        "Internal error occurred: failed to allocate a nodePort: range is full"
    );
}

#[test]
fn one_service_shares_a_number_between_protocols_on_create() {
    let server = Server::new(SINGLE, PORTS);
    let both = json!([{"name": "t", "port": 53}, {"name": "u", "port": 53, "protocol": "UDP"}]);
    let assigned = node_ports(&server.create(ports("NodePort", both)));
    assert_eq!(assigned[0], assigned[1]);
}

#[test]
fn the_lower_band_is_left_to_explicit_requests() {
    let server = Server::new("10.0.0.0/24", PORTS);
    for _ in 0..200 {
        let service = server.create(with_one_port("NodePort"));
        assert!(node_ports(&service)[0] >= 30086, "{service}");
        let ip: std::net::Ipv4Addr = service["spec"]["clusterIP"].as_str().unwrap().parse().unwrap();
        assert!((17..255).contains(&ip.octets()[3]), "{ip}");
    }

    server.create(json!({
        "type": "NodePort",
        "clusterIP": "10.0.0.16",
        "ports": [{"port": 80, "nodePort": 30085}],
    }));

    // The lower band of addresses is used when the upper one is full.
    let lower: Vec<Value> = (0..45)
        .map(|_| server.create(with_one_port("ClusterIP"))["spec"]["clusterIP"].take())
        .collect();
    assert!(lower.contains(&json!("10.0.0.1")), "{lower:?}");
}

fn cluster_ip_spec(ip: &str) -> Value {
    json!({"clusterIP": ip, "ports": [{"port": 80}]})
}

fn allocation_error_prefix(ip: &str) -> String {
    format!(
        "Service \"a\" is invalid: spec.clusterIPs: Invalid value: []string{{\"{ip}\"}}: failed to \
         allocate IP {ip}"
    )
}

#[test]
fn cluster_ip_refusals() {
    let server = Server::new(SINGLE, PORTS);
    server.create(cluster_ip_spec("10.0.0.7"));

    assert_eq!(
        server.create_error(cluster_ip_spec("10.0.0.7")),
        format!(
            "{}: provided IP is already allocated",
            allocation_error_prefix("10.0.0.7")
        )
    );

    for outside in ["10.1.0.1", "10.0.0.0", "10.0.0.255"] {
        assert_eq!(
            server.create_error(cluster_ip_spec(outside)),
            format!(
                "{}: provided IP is not in the valid range. The range of valid IPs is 10.0.0.0/24",
                allocation_error_prefix(outside)
            )
        );
    }

    let full = Server::new("10.0.0.0/30", PORTS);
    full.create(with_one_port("ClusterIP"));
    full.create(with_one_port("ClusterIP"));
    assert_eq!(
        full.create_error(with_one_port("ClusterIP")),
        "Internal error occurred: failed to allocate a serviceIP: range is full"
    );
}

#[test]
fn a_failure_reverts_everything_and_a_dry_run_takes_nothing() {
    let server = Server::new("10.0.0.0/30", "30000-30000");
    for _ in 0..3 {
        server.write(None, &with_one_port("NodePort"), true).unwrap();
        // The address is taken before the second port fails.
        let two = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81}]);
        server.create_error(ports("NodePort", two));
        // Allocation succeeds, validation fails.
        server.create_error(json!({
            "type": "NodePort",
            "sessionAffinity": "Sometimes",
            "ports": [{"port": 80}],
        }));
    }

    server.create(with_one_port("NodePort"));
    server.create(with_one_port("ClusterIP"));
}

#[test]
fn type_changes_release_unused_allocations() {
    let server = Server::new(SINGLE, "30000-30000");
    for type_ in ["NodePort", "LoadBalancer"] {
        let service = server.create(with_one_port(type_));
        let plain = server.update(&service, &json!({"type": "ClusterIP"})).unwrap();
        assert_eq!(node_ports(&plain), [0; 0]);
        assert_eq!(plain["spec"]["clusterIP"], service["spec"]["clusterIP"]);

        let external = json!({"type": "ExternalName", "externalName": "a.example"});
        let external = server.update(&plain, &external).unwrap();
        assert_eq!(external["spec"].get("clusterIP"), None);

        let freed = server.create(json!({"clusterIP": plain["spec"]["clusterIP"], "ports": [{"port": 80}]}));
        assert_eq!(freed["spec"]["clusterIP"], plain["spec"]["clusterIP"]);
    }
}

/// Each row is refused with this text.
fn assert_all_rejected(rows: impl IntoIterator<Item = (&'static str, Value, &'static str)>) {
    let server = Server::new(SINGLE, PORTS);
    for (row, spec, expected) in rows {
        let refused = server.create_error(spec);
        assert!(refused.contains(expected), "{row}: {refused}");
    }
}

#[test]
fn refused_ports_get_the_messages_of_kubernetes() {
    assert_all_rejected([
        (
            "Ports: a name where there are several",
            ports("ClusterIP", json!([{"port": 80}, {"port": 81, "name": "b"}])),
            "spec.ports[0].name: Required value",
        ),
        (
            "Ports: a DNS label",
            ports("ClusterIP", json!([{"port": 80, "name": "A_b"}])),
            "spec.ports[0].name: Invalid value: \"A_b\": a lowercase RFC 1123 label must consist of",
        ),
        (
            "Ports: no duplicates",
            ports(
                "ClusterIP",
                json!([{"port": 80, "name": "a"}, {"port": 80, "name": "b"}]),
            ),
            "spec.ports[1]: Duplicate value",
        ),
        (
            "nodePort on ClusterIP type",
            ports("ClusterIP", json!([{"port": 80, "nodePort": 30500}])),
            "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
        ),
        (
            "Headless + LoadBalancer",
            json!({"type": "LoadBalancer", "clusterIP": "None", "ports": [{"port": 80}]}),
            "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for LoadBalancer services",
        ),
        (
            "Headless + NodePort",
            json!({"type": "NodePort", "clusterIP": "None", "ports": [{"port": 80}]}),
            "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for NodePort services",
        ),
    ]);
}

#[test]
fn refused_policies_get_the_messages_of_kubernetes() {
    assert_all_rejected([
        (
            "Session affinity",
            json!({
                "sessionAffinity": "ClientIP",
                "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 86401}},
                "ports": [{"port": 80}],
            }),
            "must be greater than 0 and less than 86400",
        ),
        (
            "externalTrafficPolicy",
            json!({"externalTrafficPolicy": "Local", "ports": [{"port": 80}]}),
            "spec.externalTrafficPolicy: Invalid value: \"Local\": may only be set for \
             externally-accessible services",
        ),
        (
            "LB source ranges",
            json!({"loadBalancerSourceRanges": ["10.0.0.0/8"], "ports": [{"port": 80}]}),
            "spec.LoadBalancerSourceRanges: Forbidden: may only be used when `type` is 'LoadBalancer'",
        ),
        (
            "Dual stack",
            json!({"ipFamilyPolicy": "RequireDualStack", "ports": [{"port": 80}]}),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for \
             dual-stack services",
        ),
        (
            "trafficDistribution",
            json!({"trafficDistribution": "Far", "ports": [{"port": 80}]}),
            "spec.trafficDistribution: Unsupported value: \"Far\"",
        ),
    ]);
}

#[test]
fn defaults_and_accepted_values() {
    let server = Server::new(SINGLE, PORTS);
    let sticky = server.create(json!({"sessionAffinity": "ClientIP", "ports": [{"port": 80}]}));
    assert_eq!(
        sticky["spec"]["sessionAffinityConfig"],
        json!({"clientIP": {"timeoutSeconds": 10800}})
    );

    let longest = json!({"clientIP": {"timeoutSeconds": 86400}});
    server
        .update(&sticky, &json!({"sessionAffinityConfig": longest}))
        .unwrap();

    for distribution in ["PreferClose", "PreferSameZone", "PreferSameNode"] {
        server.create(json!({"trafficDistribution": distribution, "ports": [{"port": 80}]}));
    }

    let padded = json!({
        "type": "LoadBalancer",
        "loadBalancerSourceRanges": [" 10.0.0.0/8 "],
        "ports": [{"port": 80}],
    });
    server.create(padded);

    let none = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "nodePort": 30500}]);
    let none = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": none});
    assert_eq!(node_ports(&server.create(none)), [30500]);

    let headless = server.create(json!({"clusterIP": "None", "ports": [{"port": 80}]}));
    assert_eq!(headless["spec"]["ipFamilyPolicy"], "RequireDualStack");
    assert_eq!(headless["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));
    assert_eq!(
        server.create(with_one_port("ClusterIP"))["spec"]["ipFamilyPolicy"],
        "SingleStack"
    );
}

#[test]
fn released_node_ports_are_free_for_others() {
    let server = Server::new(SINGLE, PORTS);
    let service = server.create(with_one_port("LoadBalancer"));
    let [port] = node_ports(&service)[..] else {
        panic!("{service}")
    };

    let freed = json!({"allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]});
    let service = server.update(&service, &freed).unwrap();
    assert_eq!(node_ports(&service), [0; 0]);
    server.create(ports("NodePort", json!([{"port": 80, "nodePort": port}])));
}

#[test]
fn a_health_check_port_belongs_to_local_load_balancers_and_stays() {
    let server = Server::new(SINGLE, PORTS);
    let local = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "ports": [{"port": 80}],
    });
    let service = server.create(local);
    let port = service["spec"]["healthCheckNodePort"].as_i64().unwrap();
    assert!((30000..=32767).contains(&port));

    let moved = server
        .update(&service, &json!({"healthCheckNodePort": port + 1}))
        .unwrap_err()
        .message;
    assert!(moved.contains("field is immutable"), "{moved}");

    let cluster = json!({"externalTrafficPolicy": "Cluster", "healthCheckNodePort": null});
    let service = server.update(&service, &cluster).unwrap();
    assert_eq!(service["spec"].get("healthCheckNodePort"), None);
}

fn cluster_ip(of: &Value, index: usize) -> Value {
    of["spec"]["clusterIPs"][index].clone()
}

/// Changes to immutable fields are rejected as such, whatever other Services hold.
#[test]
fn a_refused_change_does_not_depend_on_other_services() {
    let server = Server::new(DUAL, PORTS);
    let others = json!([{"port": 80, "nodePort": 30999}]);
    let others = json!({"type": "NodePort", "ports": others, "ipFamilyPolicy": "RequireDualStack"});
    let other = server.create(others);

    let local = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "ports": [{"port": 80}],
        "ipFamilyPolicy": "RequireDualStack",
    });
    let service = server.create(local);

    let moved = server.update(&service, &json!({"healthCheckNodePort": 30999}));
    assert_eq!(
        moved.unwrap_err().message,
        "Service \"a\" is invalid: spec.healthCheckNodePort: Forbidden: field is immutable"
    );

    for (index, taken) in [
        (0, [cluster_ip(&other, 0), cluster_ip(&service, 1)]),
        (1, [cluster_ip(&service, 0), cluster_ip(&other, 1)]),
    ] {
        let moved = server.update(&service, &json!({"clusterIP": taken[0], "clusterIPs": taken}));
        let expected = format!(
            "spec.clusterIPs[{index}]: Invalid value: {}: may not change once set",
            go_list(&taken)
        );
        assert_eq!(
            moved.unwrap_err().message,
            format!("Service \"a\" is invalid: {expected}")
        );
    }

    server
        .write(
            None,
            &json!({"clusterIP": cluster_ip(&service, 0), "ports": [{"port": 80}]}),
            false,
        )
        .unwrap_err();
}

fn go_list(texts: &[Value]) -> String {
    let texts: Vec<String> = texts.iter().map(Value::to_string).collect();
    format!("[]string{{{}}}", texts.join(", "))
}

/// A number serves either a health check or a port, even within one Service.
#[test]
fn a_health_check_port_is_no_node_port_of_its_service() {
    let server = Server::new(SINGLE, PORTS);
    let local = json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 30500,
        "ports": [{"port": 80, "nodePort": 30501}],
    });
    let service = server.create(local);

    let refused = server.update(&service, &json!({"ports": [{"port": 80, "nodePort": 30500}]}));
    assert_eq!(
        refused.unwrap_err().message,
        "Service \"a\" is invalid: spec.ports[0].nodePort: Invalid value: 30500: provided port is already \
         allocated"
    );

    let cluster = json!({"externalTrafficPolicy": "Cluster", "healthCheckNodePort": null});
    let service = server.update(&service, &cluster).unwrap();
    let refused = server.update(
        &service,
        &json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 30501}),
    );
    assert_eq!(
        refused.unwrap_err().message,
        "Internal error occurred: failed to allocate requested HealthCheck NodePort 30501: provided port \
         is already allocated"
    );

    // The old health check number is free again, for ports too.
    let moved = server.update(&service, &json!({"ports": [{"port": 80, "nodePort": 30500}]}));
    assert_eq!(node_ports(&moved.unwrap()), [30500]);
}

/// Only new Services share: an update gives each port its own number.
#[test]
fn an_update_shares_no_number_between_protocols() {
    let server = Server::new(SINGLE, PORTS);
    let both = json!([{"name": "t", "port": 53}, {"name": "u", "port": 53, "protocol": "UDP"}]);
    for before in [
        json!({"ports": both}),
        json!({"type": "ExternalName", "externalName": "a.example", "ports": both}),
    ] {
        let service = server.create(before);
        let changed = server.update(&service, &json!({"type": "NodePort", "externalName": null}));
        let assigned = node_ports(&changed.unwrap());
        assert_eq!(assigned.len(), 2, "{assigned:?}");
        assert_ne!(assigned[0], assigned[1], "{assigned:?}");
    }
}

#[test]
fn dual_stack_is_gained_and_given_up_by_policy() {
    let server = Server::new(DUAL, PORTS);
    let single = server.create(with_one_port("ClusterIP"));
    for policy in ["PreferDualStack", "RequireDualStack"] {
        let dual = server
            .update(&single, &json!({"ipFamilyPolicy": policy}))
            .unwrap();
        let ips = dual["spec"]["clusterIPs"].as_array().unwrap();
        assert_eq!(ips.len(), 2);
        assert_eq!(ips[0], single["spec"]["clusterIP"]);

        let dropped = server
            .update(&dual, &json!({"clusterIPs": [ips[0]], "ipFamilies": ["IPv4"]}))
            .unwrap_err()
            .message;
        assert!(
            dropped.contains("must be 'SingleStack' to release the secondary cluster IP"),
            "{dropped}"
        );

        let again = server
            .update(&dual, &json!({"ipFamilyPolicy": "SingleStack"}))
            .unwrap();
        assert_eq!(again["spec"]["clusterIPs"], json!([ips[0]]));
        assert_eq!(again["spec"]["ipFamilies"], json!(["IPv4"]));

        // The second address can be requested again.
        let taken = server.create(json!({"clusterIP": ips[1], "ports": [{"port": 80}]}));
        assert_eq!(taken["spec"]["ipFamilies"], json!(["IPv6"]));
    }
}

#[test]
fn repairs_are_reported_and_keep_traffic_working() {
    let server = Server::new(SINGLE, "30000-30010");
    let stored = json!({
        "metadata": {"name": "a", "namespace": "default"},
        "spec": {
            "type": "NodePort",
            "clusterIP": "10.9.0.1",
            "clusterIPs": ["10.9.0.1"],
            "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "SingleStack",
            "ports": [{"port": 80, "protocol": "TCP", "nodePort": 31000}],
        },
    });

    server.allocator.restore(kind(), &stored);
    let restored = server.allocator.take_warnings();
    assert_eq!(restored[0].warning.reason(), "ClusterIPOutOfRange");
    assert_eq!(restored[1].warning.reason(), "PortOutOfRange");
    assert_eq!(
        restored[1].warning.to_string(),
        "Port 31000 is not within the port range 30000-30010; please recreate service"
    );

    // It keeps its numbers, even across updates.
    let kept = server
        .update(&stored, &json!({"sessionAffinity": "ClientIP"}))
        .unwrap();
    assert_eq!(node_ports(&kept), [31000]);
    assert_eq!(kept["spec"]["clusterIP"], "10.9.0.1");
}

/// Creates the Node `n1`, which reports that its processes listen on these ports.
fn report_host_ports(server: &Server, ports: &str) {
    let mut object = json!({"metadata": {"name": "n1", "annotations": {"svcnet.io/host-ports": ports}}});
    let request = Request {
        operation: Operation::Create,
        kind: registry::by_kind("v1", "Node").unwrap(),
        namespace: "",
        name: "n1",
        old: None,
        dry_run: false,
    };
    let reservation = server.allocator.admit(&request, Some(&mut object)).unwrap();
    reservation.unwrap().commit();
}

#[test]
fn ports_that_a_node_reports_are_avoided() {
    let server = Server::new(SINGLE, "30000-30002");
    report_host_ports(&server, "22,30000,30001,x");
    assert_eq!(node_ports(&server.create(with_one_port("NodePort"))), [30002]);
    assert!(
        server
            .create_error(with_one_port("NodePort"))
            .contains("range is full")
    );

    let request = ports("NodePort", json!([{"port": 80, "nodePort": 30001}]));
    assert_eq!(node_ports(&server.create(request)), [30001]);

    report_host_ports(&server, "30001");
    assert_eq!(node_ports(&server.create(with_one_port("NodePort"))), [30000]);
}
