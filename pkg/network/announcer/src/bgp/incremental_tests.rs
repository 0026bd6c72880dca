//! Incremental updates give the same routes as a fresh computation, and touch only what has changed.

use std::collections::BTreeSet;

use ipnet::IpNet;
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use svcnet_runtime::Change;

use super::*;
use crate::view::{Event, View};

const PEERS: [&str; 2] = ["a", "b"];
/// Services share these. The last one is in no pool.
const ADDRESSES: [&str; 6] = [
    "10.1.0.1",
    "10.1.0.2",
    "10.1.0.17",
    "10.1.1.1",
    "fd01::1",
    "10.9.0.1",
];

#[derive(Debug, Clone)]
enum Step {
    /// A Service's name, and its new state unless it is deleted.
    Service(usize, Option<Value>),
    Slice(usize, Option<Value>),
    /// The speaker reads the desired table.
    Read,
}

fn parse<K: DeserializeOwned>(object: &Value) -> Arc<K> {
    Arc::new(serde_json::from_value(object.clone()).unwrap())
}

fn list<'a, K: DeserializeOwned>(objects: impl IntoIterator<Item = &'a Value>) -> Change<K> {
    Change::Reset(objects.into_iter().map(parse).collect())
}

fn change<K: DeserializeOwned>(number: usize, object: Option<&Value>) -> Change<K> {
    match object {
        Some(object) => Change::Apply(parse(object)),
        None => Change::Delete(parse(
            &json!({"metadata": metadata(number), "addressType": "IPv4"}),
        )),
    }
}

fn metadata(number: usize) -> Value {
    json!({"namespace": "default", "name": format!("s{number}")})
}

fn metallb_object(name: &str, spec: Value) -> Value {
    json!({"metadata": {"namespace": NAMESPACE_METALLB, "name": name}, "spec": spec})
}

fn service(number: usize, addresses: &[&str], is_local: bool, is_ingress: bool) -> Value {
    let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let policy = if is_local { "Local" } else { "Cluster" };
    let mut service = json!({
        "metadata": metadata(number),
        "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy},
        "status": {"loadBalancer": {"ingress": ingress}},
    });
    if is_ingress {
        service["metadata"]["labels"] = json!({"gateway.networking.k8s.io/gateway-name": "g"});
    }
    service
}

fn slice(number: usize, service: usize, is_ipv6: bool, node: &str) -> Value {
    let (family, address) = if is_ipv6 {
        ("IPv6", "fd02::2")
    } else {
        ("IPv4", "10.244.1.2")
    };
    let mut metadata = metadata(number);
    metadata["labels"] = json!({"kubernetes.io/service-name": format!("s{service}")});
    json!({
        "metadata": metadata,
        "addressType": family,
        "endpoints": [{"addresses": [address], "nodeName": node}],
    })
}

fn configuration() -> Configuration {
    let peers = [
        metallb_object("a", json!({"myASN": 1, "peerASN": 1, "peerAddress": "10.0.0.1"})),
        metallb_object(
            "b",
            json!({"myASN": 1, "peerASN": 1, "peerAddress": "fd00::1", "dualStackAddressFamily": true}),
        ),
    ];

    let advertisements = [
        metallb_object("hosts", json!({"peers": ["a"], "communities": ["1:1"]})),
        metallb_object("narrow", json!({"aggregationLength": 28, "localPref": 7})),
        metallb_object(
            "oversized",
            json!({"aggregationLength": 24, "peers": ["b"], "communities": ["1:2"]}),
        ),
    ];

    let mut bgp = Configuration::default();
    bgp.observe(Kind::Peer, list(&peers));
    bgp.observe(Kind::Advertisement, list(&advertisements));
    bgp
}

fn view(services: &BTreeMap<usize, Value>, slices: &BTreeMap<usize, Value>) -> View {
    let pool = json!({"addresses": ["10.1.0.0/24", "10.1.1.0/28", "10.2.0.0/16", "fd01::/64"]});
    let mut view = View::new("n1");
    view.observe(Event::Node(list([&json!({"metadata": {"name": "n1"}})])));
    view.observe(Event::Pool(list([&metallb_object("pool", pool)])));
    view.observe(Event::Service(list(services.values())));
    view.observe(Event::Slice(list(slices.values())));
    view.take_changes();
    view
}

/// Copies the stale routes to the sessions, as the speaker does.
fn sync_routes(table: &mut DesiredTable, routes: &mut [Routes; 2], has_ingress: bool) {
    let stale = table.stale_prefixes.take();
    for (routes, name) in routes.iter_mut().zip(PEERS) {
        routes.update(&table.desired, name, &stale, has_ingress);
    }
}

fn service_step() -> impl Strategy<Value = Step> {
    let addresses = prop::sample::subsequence(&ADDRESSES[..], 0..3);
    let arguments = (0..4_usize, addresses, any::<bool>(), any::<bool>());
    arguments.prop_map(|(number, addresses, is_local, is_ingress)| {
        Step::Service(number, Some(service(number, &addresses, is_local, is_ingress)))
    })
}

fn slice_step() -> impl Strategy<Value = Step> {
    let arguments = (0..6_usize, 0..4_usize, prop::bool::weighted(0.2), "n[12]");
    arguments.prop_map(|(number, service, is_ipv6, node)| {
        Step::Slice(number, Some(slice(number, service, is_ipv6, &node)))
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => service_step(),
        3 => slice_step(),
        1 => (0..4_usize).prop_map(|number| Step::Service(number, None)),
        1 => (0..6_usize).prop_map(|number| Step::Slice(number, None)),
        3 => Just(Step::Read),
    ]
}

fn store(objects: &mut BTreeMap<usize, Value>, number: usize, object: Option<Value>) {
    match object {
        Some(object) => objects.insert(number, object),
        None => objects.remove(&number),
    };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn updates_equal_a_fresh_computation(steps in prop::collection::vec(step(), 0..40), has_ingress: bool) {
        let bgp = configuration();
        let mut services = BTreeMap::new();
        let mut slices = BTreeMap::new();
        let mut incremental = view(&services, &slices);
        let mut table = DesiredTable::default();
        let mut routes = <[Routes; 2]>::default();

        table.rebuild(&incremental, &bgp, None);

        for step in steps {
            match step {
                Step::Service(number, object) => {
                    incremental.observe(Event::Service(change(number, object.as_ref())));
                    store(&mut services, number, object);
                }
                Step::Slice(number, object) => {
                    incremental.observe(Event::Slice(change(number, object.as_ref())));
                    store(&mut slices, number, object);
                }
                Step::Read => sync_routes(&mut table, &mut routes, has_ingress),
            }

            let changes = incremental.take_changes();
            table.update(&incremental, None, &changes.addresses);
        }

        sync_routes(&mut table, &mut routes, has_ingress);

        let mut fresh = DesiredTable::default();
        let mut fresh_routes = <[Routes; 2]>::default();
        fresh.rebuild(&view(&services, &slices), &bgp, None);
        sync_routes(&mut fresh, &mut fresh_routes, has_ingress);

        prop_assert_eq!(table.desired, fresh.desired);
        prop_assert_eq!(routes.map(|it| it.prefixes), fresh_routes.map(|it| it.prefixes));
    }
}

#[test]
fn one_of_many_services_changes_only_its_own_routes() {
    let mut services = BTreeMap::new();
    let mut slices = BTreeMap::new();

    for number in 0..200 {
        services.insert(
            number,
            service(number, &[&format!("10.2.0.{number}")], false, false),
        );
        slices.insert(number, slice(number, number, false, "n2"));
    }

    let mut view = view(&services, &slices);
    let mut table = DesiredTable::default();
    let mut routes = <[Routes; 2]>::default();
    table.rebuild(&view, &configuration(), None);
    sync_routes(&mut table, &mut routes, true);
    routes[0].stale.take();

    view.observe(Event::Slice(change(17, None)));
    let changes = view.take_changes();
    assert!(!changes.is_bgp_stale);
    assert!(!changes.is_layer2_stale);

    table.update(&view, None, &changes.addresses);
    sync_routes(&mut table, &mut routes, true);

    let oversized: IpNet = "10.2.0.0/24".parse().unwrap();
    let narrow: IpNet = "10.2.0.16/28".parse().unwrap();
    let host: IpNet = "10.2.0.17/32".parse().unwrap();
    assert_eq!(
        routes[0].stale,
        StaleKeys::Only(BTreeSet::from([oversized, narrow, host]))
    );
    assert!(!routes[0].prefixes.contains_key(&oversized));
    assert!(routes[0].prefixes.contains_key(&narrow));
    assert!(!routes[0].prefixes.contains_key(&host));
}
