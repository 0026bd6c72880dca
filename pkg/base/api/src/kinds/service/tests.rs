use proptest::prelude::*;
use serde_json::{Value, json};

use super::KIND;

fn service(spec: Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "a", "namespace": "default"},
        "spec": spec,
    })
}

/// Defaults and validates a Service, like a write without the allocators.
fn write(spec: Value, old: Option<&Value>) -> (Value, Vec<String>) {
    let mut new = service(spec);
    (KIND.default)(&mut new, old);
    let errors = KIND.messages(&new, old);
    (new, errors)
}

fn errors(spec: Value) -> Vec<String> {
    let (_, errors) = write(spec, None);
    errors
}

fn update_errors(spec: Value, old: &Value) -> Vec<String> {
    let (_, errors) = write(spec, Some(old));
    errors
}

fn port() -> Value {
    json!([{"port": 80}])
}

#[test]
fn a_minimal_service_gets_defaults() {
    let (new, errors) = write(
        json!({"selector": {"app": "nginx"}, "ports": [{"port": 80}]}),
        None,
    );

    assert_eq!(errors, [""; 0]);
    assert_eq!(
        new["spec"],
        json!({
            "type": "ClusterIP",
            "sessionAffinity": "None",
            "internalTrafficPolicy": "Cluster",
            "selector": {"app": "nginx"},
            "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}],
        })
    );
    assert_eq!(new["status"], json!({"loadBalancer": {}}));
}

#[test]
fn types_have_their_own_defaults() {
    let (new, errors) = write(
        json!({"type": "LoadBalancer", "ports": port(), "sessionAffinity": "ClientIP"}),
        None,
    );

    assert_eq!(errors, [""; 0]);

    let spec = &new["spec"];
    assert_eq!(spec["externalTrafficPolicy"], "Cluster");
    assert_eq!(spec["allocateLoadBalancerNodePorts"], true);
    assert_eq!(spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"], 10800);

    let (new, _) = write(
        json!({"type": "ExternalName", "externalName": "www.example.com."}),
        None,
    );

    assert_eq!(
        new["spec"],
        json!({"type": "ExternalName", "externalName": "www.example.com.", "sessionAffinity": "None"})
    );

    let (new, _) = write(json!({"ports": port(), "externalIPs": ["192.0.2.1"]}), None);
    assert_eq!(new["spec"]["externalTrafficPolicy"], "Cluster");

    let (new, errors) = write(json!({"clusterIP": "None"}), None);
    assert_eq!(errors, [""; 0]);
    assert_eq!(new["spec"]["clusterIPs"], json!(["None"]));
}

#[test]
fn invalid_services_are_rejected() {
    for (spec, expected) in [
        (json!({}), "spec.ports: Required value"),
        (
            json!({"ports": [{"port": 0, "targetPort": 80}]}),
            "spec.ports[0].port: Invalid value: 0: must be between 1 and 65535, inclusive",
        ),
        (
            json!({"ports": [{"port": 80, "protocol": "ICMP"}]}),
            "spec.ports[0].protocol: Unsupported value: \"ICMP\": supported values: \"SCTP\", \
             \"TCP\", \"UDP\"",
        ),
        (
            json!({"ports": [{"port": 80, "name": "a"}, {"port": 81}]}),
            "spec.ports[1].name: Required value",
        ),
        (
            json!({"ports": [{"port": 80, "name": "a"}, {"port": 81, "name": "a"}]}),
            "spec.ports[1].name: Duplicate value: \"a\"",
        ),
        (
            json!({"ports": [{"port": 80, "name": "a"}, {"port": 80, "name": "b"}]}),
            "spec.ports[1]: Duplicate value: core.ServicePort{Name:\"\", Protocol:\"TCP\", \
             AppProtocol:(*string)(nil), Port:80, TargetPort:intstr.IntOrString{Type:0, IntVal:0, \
             StrVal:\"\"}, NodePort:0}",
        ),
        (
            json!({"ports": [{"port": 80, "targetPort": "a--b"}]}),
            "spec.ports[0].targetPort: Invalid value: \"a--b\": must not contain consecutive hyphens",
        ),
        (
            json!({"ports": [{"port": 80, "nodePort": 30001}]}),
            "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
        ),
        (
            json!({"type": "NodePort", "clusterIP": "None", "ports": port()}),
            "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for NodePort services",
        ),
        (
            json!({"type": "ExternalName"}),
            "spec.externalName: Required value",
        ),
        (
            json!({"type": "ExternalName", "externalName": "a.b", "clusterIP": "10.96.0.5"}),
            "spec.clusterIPs: Forbidden: may not be set for ExternalName services",
        ),
        (
            json!({"type": "Ingress", "ports": port()}),
            "spec.type: Unsupported value: \"Ingress\": supported values: \"ClusterIP\", \"ExternalName\", \
             \"LoadBalancer\", \"NodePort\"",
        ),
    ] {
        assert_eq!(errors(spec), [expected]);
    }
}

fn spec_with_affinity(seconds: i64) -> Value {
    json!({
        "ports": port(),
        "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": seconds}},
    })
}

#[test]
fn invalid_policies_and_ranges_are_rejected() {
    assert_eq!(errors(spec_with_affinity(86_400)), [""; 0]);

    for (spec, expected) in [
        (
            spec_with_affinity(86_401),
            "spec.sessionAffinityConfig.clientIP.timeoutSeconds: Invalid value: 86401: must be greater than \
             0 and less than 86400",
        ),
        (
            json!({"ports": port(), "sessionAffinity": "Cookie"}),
            "spec.sessionAffinity: Unsupported value: \"Cookie\": supported values: \"ClientIP\", \"None\"",
        ),
        (
            json!({"ports": port(), "externalTrafficPolicy": "Local"}),
            "spec.externalTrafficPolicy: Invalid value: \"Local\": may only be set for \
             externally-accessible services",
        ),
        (
            json!({"type": "NodePort", "ports": port(), "healthCheckNodePort": 30001}),
            "spec.healthCheckNodePort: Invalid value: 30001: may only be set when `type` is 'LoadBalancer' \
             and `externalTrafficPolicy` is 'Local'",
        ),
        (
            json!({"ports": port(), "loadBalancerSourceRanges": [" 10.0.0.0/8 "]}),
            "spec.LoadBalancerSourceRanges: Forbidden: may only be used when `type` is 'LoadBalancer'",
        ),
        (
            json!({
                "type": "LoadBalancer",
                "ports": port(),
                "loadBalancerSourceRanges": [" 10.0.0.0/8 ", "x"],
            }),
            "spec.LoadBalancerSourceRanges[1]: Invalid value: \"x\": must be a valid CIDR value, (e.g. \
             10.9.8.0/24 or 2001:db8::/64)",
        ),
        (
            json!({"ports": port(), "externalIPs": ["127.0.0.1"]}),
            "spec.externalIPs[0]: Invalid value: \"127.0.0.1\": may not be in the loopback range \
             (127.0.0.0/8, ::1/128)",
        ),
        (
            json!({"ports": port(), "allocateLoadBalancerNodePorts": false}),
            "spec.allocateLoadBalancerNodePorts: Forbidden: may only be used when `type` is 'LoadBalancer'",
        ),
        (
            json!({"ports": port(), "loadBalancerClass": "a/b"}),
            "spec.loadBalancerClass: Forbidden: may only be used when `type` is 'LoadBalancer'",
        ),
        (
            json!({"ports": port(), "trafficDistribution": "Near"}),
            "spec.trafficDistribution: Unsupported value: \"Near\": supported values: \"PreferClose\", \
             \"PreferSameNode\", \"PreferSameZone\"",
        ),
    ] {
        assert_eq!(errors(spec), [expected]);
    }
}

#[test]
fn addresses_and_families_must_fit() {
    for (spec, expected) in [
        (
            json!({"ports": port(), "clusterIP": "x"}),
            "spec.clusterIPs[0]: Invalid value: \"x\": must be a valid IP address, (e.g. 10.9.8.7 or \
             2001:db8::ffff)",
        ),
        (
            json!({"ports": port(), "clusterIP": "10.96.0.5", "clusterIPs": ["10.96.0.6"]}),
            "spec.clusterIPs: Invalid value: []string{\"10.96.0.6\"}: first value must match `clusterIP`",
        ),
        (
            json!({"ports": port(), "clusterIPs": ["10.96.0.6"]}),
            "spec.clusterIPs: Invalid value: []string{\"10.96.0.6\"}: must be empty when `clusterIP` is \
             not specified",
        ),
        (
            json!({"ports": port(), "clusterIP": "10.96.0.5", "clusterIPs": ["10.96.0.5", "10.96.0.6"]}),
            "spec.clusterIPs: Invalid value: []string{\"10.96.0.5\", \"10.96.0.6\"}: may specify no more \
             than one IP for each IP family",
        ),
        (
            json!({"ports": port(), "clusterIP": "10.96.0.5", "ipFamilies": ["IPv6"]}),
            "spec.clusterIPs[0]: Invalid value: \"10.96.0.5\": expected an IPv6 value as indicated by \
             `ipFamilies[0]`",
        ),
        (
            json!({"ports": port(), "ipFamilyPolicy": "Dual"}),
            "spec.ipFamilyPolicy: Unsupported value: \"Dual\": supported values: \"PreferDualStack\", \
             \"RequireDualStack\", \"SingleStack\"",
        ),
    ] {
        assert_eq!(errors(spec), [expected]);
    }
}

fn create(spec: Value) -> Value {
    let (new, errors) = write(spec, None);
    assert_eq!(errors, [""; 0]);
    new
}

#[test]
fn the_cluster_ip_is_immutable_but_optional() {
    let old = create(json!({"ports": port(), "clusterIP": "10.96.0.5"}));
    let (new, errors) = write(json!({"ports": port(), "clusterIP": ""}), Some(&old));
    assert_eq!(errors, [""; 0]);
    assert_eq!(new["spec"], old["spec"]);

    // kubectl apply changes one field of the stored object.
    let mut spec = old["spec"].clone();
    spec["clusterIP"] = json!("10.96.0.6");
    let expected = "spec.clusterIPs[0]: Invalid value: []string{\"10.96.0.6\"}: may not change once set";

    assert_eq!(update_errors(spec, &old), [expected]);
}

#[test]
fn a_new_type_removes_unused_fields() {
    let old = create(json!({
        "type": "LoadBalancer",
        "clusterIP": "10.96.0.5",
        "loadBalancerClass": "a.b/c",
        "ports": [{"port": 80, "nodePort": 30001}],
        "ipFamilies": ["IPv4"],
        "ipFamilyPolicy": "SingleStack",
    }));

    let mut spec = old["spec"].clone();
    spec["type"] = json!("ClusterIP");
    let (new, errors) = write(spec.clone(), Some(&old));

    assert_eq!(errors, [""; 0]);
    assert_eq!(
        new["spec"],
        json!({
            "type": "ClusterIP",
            "clusterIP": "10.96.0.5",
            "clusterIPs": ["10.96.0.5"],
            "sessionAffinity": "None",
            "internalTrafficPolicy": "Cluster",
            "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "SingleStack",
            "ports": [{"port": 80, "protocol": "TCP", "targetPort": 80}],
        })
    );

    spec["type"] = json!("ExternalName");
    spec["externalName"] = json!("a.b");
    let (new, errors) = write(spec.clone(), Some(&old));
    assert_eq!(errors, [""; 0]);
    assert!(new["spec"].get("clusterIP").is_none());
    assert!(new["spec"].get("ipFamilies").is_none());

    let mut unknown = spec.clone();
    unknown["internalTrafficPolicy"] = json!("x");
    assert_eq!(
        update_errors(unknown, &old),
        ["spec.internalTrafficPolicy: Unsupported value: \"x\": supported values: \"Cluster\", \"Local\""]
    );

    // A node port that changes with the type is kept, and validation rejects it.
    spec["type"] = json!("ClusterIP");
    spec["ports"][0]["nodePort"] = json!(30002);
    let expected = "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'";

    assert_eq!(update_errors(spec, &old), [expected]);
}

#[test]
fn node_ports_stay_with_their_names() {
    let old = create(json!({
        "type": "NodePort",
        "ports": [{"name": "a", "port": 80, "nodePort": 30001}, {"name": "b", "port": 81, "nodePort": 30002}],
    }));

    let spec = json!({
        "type": "NodePort",
        "ports": [{"name": "b", "port": 8081}, {"name": "c", "port": 82}, {"name": "a", "port": 80}],
    });
    let (new, _) = write(spec, Some(&old));

    let ports: Vec<Value> = new["spec"]["ports"]
        .as_array()
        .unwrap()
        .iter()
        .map(|p| p["nodePort"].clone())
        .collect();

    assert_eq!(ports, [json!(30002), Value::Null, json!(30001)]);
}

#[test]
fn releasing_an_address_requires_single_stack() {
    let dual = json!(["10.96.0.5", "fd00::5"]);
    let old = create(json!({
        "ports": port(),
        "clusterIP": "10.96.0.5",
        "clusterIPs": dual,
        "ipFamilies": ["IPv4", "IPv6"],
        "ipFamilyPolicy": "RequireDualStack",
    }));

    let mut spec = old["spec"].clone();
    spec["clusterIPs"] = json!(["10.96.0.5"]);
    spec["ipFamilies"] = json!(["IPv4"]);
    let errors = update_errors(spec.clone(), &old);

    assert_eq!(
        errors,
        [
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be set to 'SingleStack' when \
             releasing the secondary clusterIP",
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be set to 'SingleStack' when \
             releasing the secondary ipFamily",
        ]
    );

    spec["ipFamilyPolicy"] = json!("SingleStack");
    assert_eq!(update_errors(spec, &old), [""; 0]);
}

fn status_after_change(old: &Value, type_: &str) -> Value {
    let mut new = old.clone();
    new["spec"]["type"] = json!(type_);
    (KIND.default)(&mut new, Some(old));
    new["status"].clone()
}

#[test]
fn a_former_load_balancer_has_no_address_in_its_status() {
    let (mut old, _) = write(json!({"type": "LoadBalancer", "ports": [{"port": 80}]}), None);
    old["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ipMode": "VIP"}]}});

    assert_eq!(status_after_change(&old, "LoadBalancer"), old["status"]);

    for type_ in ["ClusterIP", "NodePort"] {
        assert_eq!(
            status_after_change(&old, type_),
            json!({"loadBalancer": {}}),
            "{type_}"
        );
    }
}

fn any_type() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"])
}

prop_compose! {
    fn any_spec()(
        type_ in prop::option::of(any_type()),
        numbers in prop::collection::btree_set(1u16.., 1..4),
        affinity in prop::option::of(prop::sample::select(vec!["None", "ClientIP"])),
        named_target: bool,
        external_ip: bool,
    ) -> Value {
        let target = if named_target { json!("http") } else { Value::Null };
        let mut ports = Vec::new();
        for (index, number) in numbers.into_iter().enumerate() {
            let number = if number == 10_250 { 1 } else { number };
            ports.push(json!({"name": format!("p{index}"), "port": number, "targetPort": target}));
        }

        let external_ips = if external_ip { json!(["192.0.2.1"]) } else { Value::Null };
        let mut spec = json!({
            "type": type_,
            "ports": ports,
            "sessionAffinity": affinity,
            "externalIPs": external_ips,
        });
        if type_ == Some("ExternalName") {
            spec["externalName"] = json!("a.b");
        }
        spec
    }
}

proptest! {
    #[test]
    fn defaults_are_valid_and_idempotent(spec in any_spec()) {
        let (once, errors) = write(spec, None);
        prop_assert_eq!(errors, Vec::<String>::new());

        let mut twice = once.clone();
        (KIND.default)(&mut twice, None);
        prop_assert_eq!(&twice, &once);

        // Writing back what was read changes nothing.
        (KIND.default)(&mut twice, Some(&once));
        prop_assert_eq!(&twice, &once);
    }

    #[test]
    fn the_type_can_always_change_alone(from in any_spec(), to in any_type()) {
        let (old, _) = write(from, None);
        let mut spec = old["spec"].clone();
        spec["type"] = json!(to);
        if to == "ExternalName" {
            spec["externalName"] = json!("a.b");
        }

        prop_assert_eq!(update_errors(spec, &old), Vec::<String>::new());
    }
}

fn service_with_hints(hints: &str) -> Value {
    let mut service = service(json!({"type": "ClusterIP", "ports": port()}));
    service["metadata"]["annotations"] = json!({
        "service.kubernetes.io/topology-mode": "Auto",
        "service.kubernetes.io/topology-aware-hints": hints,
    });
    (KIND.default)(&mut service, None);
    service
}

#[test]
fn two_names_of_the_topology_setting_must_agree() {
    assert_eq!(KIND.messages(&service_with_hints("Auto"), None), [""; 0]);

    let old = service_with_hints("Disabled");
    assert_eq!(
        KIND.messages(&old, None),
        [
            "metadata.annotations[service.kubernetes.io/topology-mode]: Invalid value: \"Auto\": must match \
             annotations[service.kubernetes.io/topology-aware-hints] when both are specified"
        ]
    );
    assert_eq!(
        KIND.messages(&old, Some(&old)),
        [""; 0],
        "stored by an earlier version"
    );
}

fn ports_with_node_port(node_port: Option<u16>) -> Value {
    json!([{"port": 80, "nodePort": node_port}])
}

fn node_port_after_update(type_: &str, allocates: Option<bool>, old: &Value) -> Value {
    let spec = json!({
        "type": type_,
        "allocateLoadBalancerNodePorts": allocates,
        "ports": ports_with_node_port(None),
    });
    let (new, _) = write(spec, Some(old));
    new["spec"]["ports"][0]["nodePort"].clone()
}

#[test]
fn a_load_balancer_can_release_its_node_ports() {
    let old = create(json!({"type": "LoadBalancer", "ports": ports_with_node_port(Some(30001))}));
    assert_eq!(
        node_port_after_update("LoadBalancer", Some(false), &old),
        Value::Null
    );
    assert_eq!(node_port_after_update("LoadBalancer", None, &old), 30001);
    assert_eq!(node_port_after_update("NodePort", None, &old), 30001);

    let manual = create(json!({
        "type": "LoadBalancer",
        "allocateLoadBalancerNodePorts": false,
        "ports": ports_with_node_port(Some(30001)),
    }));
    assert_eq!(
        node_port_after_update("LoadBalancer", Some(false), &manual),
        Value::Null
    );
    assert_eq!(
        node_port_after_update("NodePort", None, &manual),
        Value::Null,
        "the allocator chooses one"
    );
}

#[test]
fn the_cluster_ip_of_an_external_name_appears_in_both_fields() {
    let (old, _) = write(json!({"clusterIP": "10.0.0.5", "ports": port()}), None);
    let spec = json!({"type": "ExternalName", "externalName": "a.b.c", "clusterIP": "10.0.0.9"});
    let (mut new, errors) = write(spec, Some(&old));
    assert_eq!(errors, [""; 0]);

    (KIND.default_after_validation)(&mut new);
    assert_eq!(new["spec"]["clusterIPs"], json!(["10.0.0.9"]));
    assert_eq!(update_errors(new["spec"].clone(), &new), [""; 0]);

    let mut changed = new["spec"].clone();
    changed["clusterIPs"] = json!(["10.0.0.7"]);
    assert_eq!(
        update_errors(changed, &new),
        ["spec.clusterIPs: Forbidden: may not be set for ExternalName services"]
    );
}
