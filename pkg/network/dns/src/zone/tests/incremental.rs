//! A zone that is updated with each change equals one that is built from the final objects.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use proptest::prelude::*;
use svcnet_model::types::Pod;
use svcnet_model::wellknown::ANNOTATION_ALIASES;

use super::cluster::{external, named, namespace, not_ready, pod, ready, service, settings, slice, tcp};
use crate::zone::table::{Entry, Table};
use crate::zone::{View, Zone};

/// A change to the cluster. Namespaces and names are indexes into [`NAMESPACES`] and [`NAMES`]. A variant or
/// an address mask of 0 deletes the object.
#[derive(Debug, Clone)]
enum Step {
    /// Namespace, name, and the variant for [`service_variant`].
    Service(usize, usize, u8),
    /// Namespace, name, the name of the Service, and an address mask.
    Slice(usize, usize, usize, u8),
    /// Namespace, name, and an address mask.
    Pod(usize, usize, u8),
    /// The namespace, and whether it exists.
    Namespace(usize, bool),
    Publish,
    Relist,
}

const NAMESPACES: [&str; 2] = ["one", "two"];
const NAMES: [&str; 3] = ["a", "b", "c"];
const POD_ADDRESSES: [&str; 4] = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1"];

fn endpoints() -> [Endpoint; 6] {
    [
        ready("10.0.0.1"),
        ready("10.0.0.2"),
        ready("10.0.0.3"),
        ready("fd00::1"),
        not_ready("10.0.0.3"),
        named("10.0.0.1", "x"),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..2_usize, 0..3_usize, 0..8_u8)
            .prop_map(|(ns, name, variant)| Step::Service(ns, name, variant)),
        4 => (0..2_usize, 0..3_usize, 0..3_usize, 0..64_u8)
            .prop_map(|(ns, name, owner, mask)| Step::Slice(ns, name, owner, mask)),
        2 => (0..2_usize, 0..3_usize, 0..16_u8).prop_map(|(ns, name, mask)| Step::Pod(ns, name, mask)),
        1 => (0..2_usize, any::<bool>()).prop_map(|(ns, exists)| Step::Namespace(ns, exists)),
        2 => Just(Step::Publish),
        1 => Just(Step::Relist),
    ]
}

/// The objects of the cluster, by namespace and name.
#[derive(Default, Clone)]
struct Objects {
    services: BTreeMap<(usize, usize), Service>,
    slices: BTreeMap<(usize, usize), EndpointSlice>,
    pods: BTreeMap<(usize, usize), Pod>,
    namespaces: BTreeMap<usize, Namespace>,
}

fn service_variant(ns: usize, name: usize, variant: u8) -> Service {
    let ns = NAMESPACES[ns];
    let name = NAMES[name];
    match variant {
        1 => external(ns, name, "c.one.svc.cluster.local"),
        2 | 3 => service(ns, name, &["None"], &[tcp("http", 80)]),
        4 => service(ns, name, &["10.96.0.1", "fd00:96::1"], &[tcp("http", 80)]),
        number => service(ns, name, &[&format!("10.96.0.{number}")], &[tcp("http", 80)]),
    }
}

/// The items whose bits are set in the mask.
fn select<T: Clone>(items: &[T], mask: u8) -> Vec<T> {
    items
        .iter()
        .enumerate()
        .filter(|(at, _)| mask & (1 << at) != 0)
        .map(|(_, item)| item.clone())
        .collect()
}

impl Objects {
    /// Changes the objects and the view.
    fn apply(&mut self, step: &Step, view: &mut View) {
        match *step {
            Step::Service(ns, name, 0) => {
                if let Some(object) = self.services.remove(&(ns, name)) {
                    view.delete_service(&object);
                }
            }
            Step::Service(ns, name, variant) => {
                let object = service_variant(ns, name, variant);
                view.apply_service(&object);
                self.services.insert((ns, name), object);
            }

            Step::Slice(ns, name, _, 0) => {
                if let Some(object) = self.slices.remove(&(ns, name)) {
                    view.delete_slice(&object);
                }
            }
            Step::Slice(ns, name, owner, mask) => {
                let object = slice(
                    NAMESPACES[ns],
                    NAMES[owner],
                    NAMES[name],
                    &select(&endpoints(), mask),
                    &[tcp("http", 8080)],
                );
                view.apply_slice(&object);
                self.slices.insert((ns, name), object);
            }

            Step::Pod(ns, name, 0) => {
                if let Some(object) = self.pods.remove(&(ns, name)) {
                    view.delete_pod(&object);
                }
            }
            Step::Pod(ns, name, mask) => {
                let mut object = pod(NAMESPACES[ns], NAMES[name], &select(&POD_ADDRESSES, mask));
                // Some aliases collide with the names of Services.
                let aliases = [None, Some("a"), Some("B, x"), Some("x,y.z")][usize::from(mask) % 4];
                object.metadata.annotations =
                    aliases.map(|list| [(ANNOTATION_ALIASES.to_string(), list.to_string())].into());
                view.apply_pod(&object);
                self.pods.insert((ns, name), object);
            }

            Step::Namespace(ns, exists) => {
                let object = namespace(NAMESPACES[ns]);
                if exists {
                    view.apply_namespace(&object);
                    self.namespaces.insert(ns, object);
                } else {
                    view.delete_namespace(&object);
                    self.namespaces.remove(&ns);
                }
            }
            Step::Publish => {}
            Step::Relist => self.relist(view),
        }
    }

    fn relist(&self, view: &mut View) {
        view.reset_services(self.services.values());
        view.reset_slices(self.slices.values());
        view.reset_pods(self.pods.values());
        view.reset_namespaces(self.namespaces.values());
    }
}

fn keys<V: Entry>(table: &Table<V>) -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = table.iter().map(|entry| entry.key().to_vec()).collect();
    keys.sort();
    keys
}

fn assert_same(left: &Zone, right: &Zone) {
    assert_eq!(keys(&left.services), keys(&right.services));
    for entry in right.services.iter() {
        assert_eq!(left.services.get(entry.key()), Some(entry));
    }
    assert_eq!(keys(&left.addresses), keys(&right.addresses));
    for entry in right.addresses.iter() {
        assert_eq!(left.addresses.get(entry.key()), Some(entry));
    }
    assert_eq!(keys(&left.namespaces), keys(&right.namespaces));
    assert_eq!(keys(&left.pods), keys(&right.pods));
}

proptest! {
    #[test]
    fn updated_zones_equal_new_ones(steps in prop::collection::vec(step(), 0..60)) {
        let mut objects = Objects::default();
        let mut view = View::default();
        let mut zone = Zone::empty(settings());

        for step in &steps {
            objects.apply(step, &mut view);
            if matches!(step, Step::Publish) {
                let plan = view.plan(&zone);
                zone = zone.with(plan, 1);
            }
        }

        let plan = view.plan(&zone);
        zone = zone.with(plan, 1);

        let mut fresh_view = View::default();
        objects.relist(&mut fresh_view);
        let empty = Zone::empty(settings());
        let plan = fresh_view.plan(&empty);
        let fresh = empty.with(plan, 1);

        assert_same(&zone, &fresh);

        // Applying the same objects again changes nothing.
        objects.relist(&mut view);
        let plan = view.plan(&zone);
        prop_assert!(plan.is_empty(), "{plan}");
    }
}

#[test]
fn a_plan_prints() {
    let mut view = View::default();
    view.apply_service(&service("default", "web", &["10.96.0.20"], &[]));
    view.apply_pod(&pod("default", "web-a", &["10.244.1.2"]));
    let zone = Zone::empty(settings());

    let plan = view.plan(&zone);
    assert_eq!(
        plan.to_string(),
        "put service web.default.\nput namespace default.\nput pod 10.244.1.2 default.\n"
    );

    let zone = zone.with(plan, 1);
    view.delete_service(&service("default", "web", &["10.96.0.20"], &[]));
    let plan = view.plan(&zone);
    assert_eq!(
        plan.to_string(),
        "remove service web.default.\nremove namespace default.\n"
    );
}
