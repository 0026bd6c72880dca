//! The texts of `svcnet status` and `svcnet why` for Services without LoadBalancer addresses.

use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};
use svcnet_controller::{AddressObjects, missing_addresses};
use svcnet_model::metallb::IPAddressPool;

fn pool(name: &str, spec: Value) -> IPAddressPool {
    let metadata = json!({"name": name, "namespace": "metallb-system"});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

/// A Service, with the addresses that it has.
fn service(name: &str, mut spec: Value, annotations: Value, addresses: &[&str]) -> Service {
    let object = spec.as_object_mut().unwrap();
    object.entry("type").or_insert(json!("LoadBalancer"));
    object.entry("clusterIPs").or_insert(json!(["10.96.0.9"]));
    object.entry("ports").or_insert(json!([{"port": 80}]));

    let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let service = json!({
        "metadata": {"name": name, "namespace": "default", "annotations": annotations},
        "spec": spec,
        "status": {"loadBalancer": {"ingress": ingress}},
    });
    serde_json::from_value(service).unwrap()
}

fn explain(pools: &[IPAddressPool], services: &[Service]) -> Vec<String> {
    let objects = AddressObjects {
        pools,
        config_map: None,
        nodes: &[],
        namespaces: &[],
        services: services.iter().collect(),
    };
    let missing = missing_addresses(objects);
    missing
        .iter()
        .map(|entry| format!("{} {entry}", entry.service))
        .collect()
}

/// The explanation for a Service that requests nothing specific.
fn explain_web(pools: &[IPAddressPool]) -> String {
    explain(pools, &[service("web", json!({}), json!({}), &[])]).concat()
}

#[test]
fn a_service_that_names_no_address_learns_about_the_pools() {
    assert_eq!(
        explain_web(&[]),
        "default/web has no LoadBalancer address: there is no IPAddressPool; create one in the namespace \
         metallb-system, with free addresses of your network"
    );

    assert_eq!(
        explain_web(&[pool(
            "a",
            json!({
                "addresses": ["10.0.0.1/32"],
                "serviceAllocation": {"namespaces": ["ma"]},
            })
        )]),
        "default/web has no LoadBalancer address: the IPAddressPool \"a\" does not admit it \
         (serviceAllocation); add the namespace \"default\" or the Service's labels there, or create a pool \
         for it"
    );

    assert_eq!(
        explain_web(&[pool(
            "a",
            json!({"addresses": ["10.0.0.1/32"], "autoAssign": false})
        )]),
        "default/web has no LoadBalancer address: all pools have autoAssign: false; set the annotation \
         metallb.io/address-pool, for example to \"a\""
    );

    assert_eq!(
        explain_web(&[pool("a", json!({"addresses": ["fd00::/120"]}))]),
        "default/web has no LoadBalancer address: the IPAddressPool \"a\" is without IPv4 addresses; add \
         an IPv4 range to a pool that admits it"
    );

    let free = pool("a", json!({"addresses": ["10.0.0.1-10.0.0.2"]}));
    assert_eq!(
        explain_web(std::slice::from_ref(&free)),
        "",
        "the controller is about to assign it"
    );

    let full = [
        service("web", json!({}), json!({}), &[]),
        service("s0", json!({}), json!({}), &["10.0.0.1"]),
        service("s1", json!({}), json!({}), &["10.0.0.2"]),
    ];
    assert_eq!(
        explain(&[free], &full),
        [
            "default/web has no LoadBalancer address: all addresses of the IPAddressPool \"a\" are in use; \
             add addresses, or delete a Service that has one"
        ]
    );
}

#[test]
fn the_missing_family_of_a_dual_stack_service_is_named() {
    let spec = json!({"clusterIPs": ["10.96.0.9", "fd00:96::9"], "ipFamilyPolicy": "PreferDualStack"});
    let web = [service("web", spec, json!({}), &["10.0.0.1"])];
    assert_eq!(
        explain(&[pool("a", json!({"addresses": ["10.0.0.0/24"]}))], &web),
        [
            "default/web has no IPv6 LoadBalancer address: the IPAddressPool \"a\" is without IPv6 \
             addresses; add an IPv6 range to a pool that admits it"
        ]
    );
}

fn sharing_key(value: &str) -> Value {
    json!({"metallb.io/allow-shared-ip": value})
}

fn one_pool() -> [IPAddressPool; 1] {
    [pool("a", json!({"addresses": ["10.0.0.0/24"]}))]
}

/// The explanation for a Service that requests the address of another one. The arguments are their
/// annotations.
fn explain_sharing(theirs: Value, ours: Value) -> String {
    let services = [
        service("dns-tcp", json!({}), theirs, &["10.0.0.1"]),
        service(
            "dns-udp",
            json!({"loadBalancerIP": "10.0.0.1", "ports": [{"port": 80, "protocol": "UDP"}]}),
            ours,
            &[],
        ),
    ];
    explain(&one_pool(), &services).concat()
}

#[test]
fn the_holder_of_a_requested_address_is_named() {
    let prefix =
        "default/dns-udp has no LoadBalancer address: it requests 10.0.0.1, which default/dns-tcp uses";

    assert_eq!(
        explain_sharing(json!({}), sharing_key("dns")),
        format!(
            "{prefix} without a sharing key; to share it: kubectl -n default annotate service dns-tcp \
             --overwrite metallb.io/allow-shared-ip=dns"
        )
    );
    assert!(explain_sharing(sharing_key("dns"), json!({})).contains("annotate service dns-udp --overwrite"));
    assert!(
        explain_sharing(sharing_key("a"), sharing_key("b")).contains("with the sharing key \"a\", not \"b\"")
    );
    assert!(explain_sharing(json!({}), json!({})).contains("the same value on both"));

    let outside = [service(
        "web",
        json!({"loadBalancerIP": "192.0.2.1"}),
        json!({}),
        &[],
    )];
    assert!(
        explain(&one_pool(), &outside)
            .concat()
            .contains("it requests 192.0.2.1, which is in no IPAddressPool")
    );
}

#[test]
fn a_pool_that_is_full_or_serves_an_entrance_is_not_suggested() {
    let other = service("other", json!({}), json!({}), &["10.0.0.1"]);
    let mut entrance = other.clone();
    entrance.metadata.labels = Some([("svcnet.io/entrance".to_string(), "private".to_string())].into());

    for (range, holder) in [("10.0.0.1/32", other), ("10.0.0.1-10.0.0.9", entrance)] {
        let pools = [pool("a", json!({"addresses": [range], "autoAssign": false}))];
        let text = explain(&pools, &[holder, service("web", json!({}), json!({}), &[])]).concat();
        assert!(text.contains("autoAssign: false; create a pool for it"), "{text}");
    }
}

#[test]
fn sharing_is_not_suggested_for_the_same_port() {
    for annotations in [json!({}), sharing_key("a")] {
        let services = [
            service("old", json!({}), annotations.clone(), &["10.0.0.1"]),
            service("new", json!({"loadBalancerIP": "10.0.0.1"}), annotations, &[]),
        ];
        let text = explain(&one_pool(), &services).concat();
        assert!(
            text.contains("with the same port tcp/80; use another port"),
            "{text}"
        );
    }
}

#[test]
fn remedies_name_the_annotations_of_cilium() {
    let request = json!({"lbipam.cilium.io/ips": "10.0.0.1"});
    let text = explain_sharing(request.clone(), request);
    assert!(text.contains("lbipam.cilium.io/sharing-key"), "{text}");

    let typo = service(
        "web",
        json!({}),
        json!({"lbipam.cilium.io/ips": "10.0.0.2466"}),
        &[],
    );
    let text = explain(&one_pool(), &[typo]).concat();
    assert!(text.contains(r#"not "10.0.0.2466""#), "{text}");
    assert!(
        text.ends_with("; correct the annotation lbipam.cilium.io/ips"),
        "{text}"
    );
}
