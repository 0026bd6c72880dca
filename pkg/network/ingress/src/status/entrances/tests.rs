use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use serde::Deserialize as _;
use svcnet_model::read::endpoint_slice;
use svcnet_runtime::Change;

use super::*;
use crate::desired::desired;
use crate::view::entrance::EntranceService;
use crate::view::gateway::{CLASSES, GATEWAYS};
use crate::view::{Class, Ingress, Service};

const ADDRESS: &str = "192.0.2.240";

#[derive(Default)]
struct Cluster {
    view: View,
    entrances: Entrances,
    published: PublishedAddresses,
}

impl Cluster {
    /// A cluster with the entrance `private`.
    fn new() -> Self {
        let mut cluster = Self::default();
        let namespace = ObjectKey::new("", NAMESPACE);
        cluster
            .view
            .gateway
            .namespaces
            .set(namespace, Some(BTreeMap::new()));
        cluster.set_class("private", "zone=lan");
        cluster
    }

    fn set_class(&mut self, name: &str, node_selector: &str) {
        let annotations = json!({
            "svcnet.io/node-selector": node_selector,
            "metallb.io/address-pool": "lan",
            "meta.helm.sh/release-name": "edge",
        });
        let class = json!({
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"controller": "svcnet.io/entrance"},
        });
        let class = IngressClass::deserialize(class).unwrap();

        let key = ObjectKey::new("", name);
        self.view.classes.set(key.clone(), Some(Class::of(&class)));
        self.entrances.classes.set(key, Entrance::of(&class));
    }

    fn list_classes(&mut self, classes: Vec<Arc<IngressClass>>) {
        self.view.classes = Default::default();
        self.entrances.classes = Default::default();
        self.entrances.classes.take(Change::Reset(classes), Entrance::of);
    }

    fn set_service(&mut self, object: &Value) {
        let service = core::Service::deserialize(object).unwrap();
        let key = ObjectKey::of(&service.metadata);
        self.view.services.set(key.clone(), Some(Service::of(&service)));
        self.entrances.services.set(key, EntranceService::of(&service));
    }

    /// Adds the Gateway `g`, which listens on port 80.
    fn set_gateway(&mut self) {
        let class = json!({"metadata": {"name": "svcnet"}, "spec": {"controllerName": "svcnet.io/gateway"}});
        let gateway = json!({
            "metadata": {"name": "g", "namespace": "d"},
            "spec": {
                "gatewayClassName": "svcnet",
                "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}],
            },
        });

        for (resource, object) in [(CLASSES, class), (GATEWAYS, gateway)] {
            self.view
                .gateway
                .add(resource, &serde_json::from_value(object).unwrap());
        }
    }

    fn set_gateway_service(&mut self, gateway: &str, target: u16) {
        self.set_service(&json!({
            "metadata": {
                "name": format!("svcnet-gateway-{gateway}"),
                "namespace": "d",
                "labels": {"gateway.networking.k8s.io/gateway-name": gateway},
            },
            "spec": {"ports": [{"port": 80, "targetPort": target}]},
        }));
    }

    /// Creates the planned Services, with these entries in their status.
    fn create_services(&mut self, addresses: Value) {
        for ((kind, _), mut object) in self.plan().objects {
            if kind == Kind::Service {
                object["status"] = json!({"loadBalancer": {"ingress": addresses}});
                self.set_service(&object);
            }
        }
    }

    /// Plans with a node that listens for `private` on the first two ports.
    fn plan(&self) -> EntranceObjects {
        let node = ServingNode {
            name: "n1".to_string(),
            addresses: vec![[192, 0, 2, 11].into()],
            ports: vec![11_000, 11_001],
            forwarded: Vec::new(),
        };
        let nodes = [(entrance_service("private").name, vec![node])].into();
        objects(&self.view, &self.entrances, &nodes)
    }

    fn endpoint_count(&self) -> usize {
        let mut count = 0;
        for ((kind, _), object) in self.plan().objects {
            if kind == Kind::EndpointSlice {
                count += endpoint_slice::endpoints(&EndpointSlice::deserialize(object).unwrap()).count();
            }
        }
        count
    }

    /// Plans the status of an Ingress of `private` that has these addresses.
    fn plan_status(&mut self, addresses: Value) -> Vec<String> {
        let ingress = json!({
            "spec": {"ingressClassName": "private"},
            "status": {"loadBalancer": {"ingress": addresses}},
        });
        let ingress = Ingress::of(&serde_json::from_value(ingress).unwrap());
        self.view.ingresses.set(ObjectKey::new("d", "w"), Some(ingress));

        let operations = self
            .published
            .plan(&self.view, &self.entrances, &Selection::all(&self.view));
        operations.iter().map(ToString::to_string).collect()
    }
}

#[test]
fn the_service_has_the_annotations_that_select_its_address() {
    let planned = Cluster::new().plan();
    let service = &planned.objects[&(Kind::Service, entrance_service("private"))];

    assert_eq!(
        service.pointer("/metadata/annotations"),
        Some(&json!({"metallb.io/address-pool": "lan"}))
    );
}

#[test]
fn entrances_keep_their_ports_and_avoid_those_of_gateways() {
    let mut cluster = Cluster::new();
    cluster.set_gateway();
    cluster.set_gateway_service("g", 11_000);
    cluster.set_gateway_service("without-gateway", 11_001);
    cluster.create_services(json!([]));

    cluster.set_class("earlier", "");
    cluster.create_services(json!([]));

    for (class, expected) in [("private", [11_001, 11_002]), ("earlier", [11_003, 11_004])] {
        assert_eq!(target_ports(&cluster.view, &entrance_service(class)), expected);
    }
    assert_eq!(
        cluster.plan().ports,
        HashSet::from([11_001, 11_002, 11_003, 11_004])
    );
}

#[test]
fn a_gateway_does_not_get_the_port_of_an_entrance_by_editing_its_service() {
    let mut cluster = Cluster::new();
    cluster.create_services(json!([{"ip": ADDRESS}]));
    cluster.set_gateway();

    for (target, is_served) in [(11_000, false), (11_002, true)] {
        cluster.set_gateway_service("g", target);
        assert_eq!(
            desired(&cluster.view).table.ports.contains_key(&target),
            is_served
        );
    }
}

#[test]
fn an_invalid_entrance_keeps_its_service_without_endpoints() {
    let mut cluster = Cluster::new();
    cluster.create_services(json!([{"ip": ADDRESS}]));
    assert_eq!(cluster.endpoint_count(), 2);

    cluster.set_class("private", "zone in lan");
    assert_eq!(cluster.endpoint_count(), 0);
    assert_eq!(cluster.plan().obsolete, []);
    assert_eq!(cluster.plan_status(json!([{"ip": ADDRESS}])), ["d/w: addresses "]);

    let events = plan_events(
        &cluster.view,
        &Selection::all(&cluster.view),
        &obstacles(&cluster.view, &cluster.entrances, &Rejections::new()),
        &BTreeSet::new(),
    );
    assert_eq!(events.len(), 1);
}

#[test]
fn an_undecodable_class_keeps_its_service_and_a_deleted_one_does_not() {
    let mut cluster = Cluster::new();
    cluster.create_services(json!([{"ip": ADDRESS}]));

    let placeholder = json!({"metadata": {"name": "private", "resourceVersion": "undecodable"}});
    cluster.list_classes(vec![Arc::new(IngressClass::deserialize(placeholder).unwrap())]);
    assert_eq!(cluster.plan().obsolete, []);
    assert_eq!(cluster.endpoint_count(), 0);

    cluster.list_classes(Vec::new());
    assert_eq!(cluster.plan().obsolete, [entrance_service("private")]);
}

#[test]
fn an_ingress_has_the_address_of_its_entrance_or_none() {
    let mut cluster = Cluster::new();
    cluster.create_services(json!([]));
    assert_eq!(
        cluster.plan_status(json!([{"ip": "192.0.2.11"}])),
        ["d/w: addresses "]
    );

    cluster.create_services(json!([{"ip": ADDRESS}]));
    assert_eq!(
        cluster.plan_status(json!([])),
        [format!("d/w: addresses {ADDRESS}")]
    );
    assert!(cluster.plan_status(json!([{"ip": ADDRESS}])).is_empty());

    cluster.list_classes(Vec::new());
    assert_eq!(cluster.plan_status(json!([{"ip": ADDRESS}])), ["d/w: addresses "]);

    let of_another_controller = json!([{"ip": "198.51.100.1"}]);
    assert!(cluster.plan_status(of_another_controller).is_empty());
}
