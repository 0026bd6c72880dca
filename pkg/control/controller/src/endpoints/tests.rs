use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::endpoints::plan::Operation;
use crate::versioned_index::Version;

#[test]
fn the_slices_of_an_undecodable_service_are_kept() {
    let placeholder =
        json!({"metadata": {"name": "web", "namespace": "ns", "uid": "u", "resourceVersion": "undecodable"}});
    let placeholder: Arc<core::Service> = Arc::new(serde_json::from_value(placeholder).unwrap());
    let labels =
        json!({LABEL_SERVICE_NAME: "web", "endpointslice.kubernetes.io/managed-by": model::MANAGER_SELECTED});
    let slice =
        json!({"metadata": {"name": "web-1", "namespace": "ns", "labels": labels}, "addressType": "IPv4"});
    let (mut world, key) = (World::new(), ObjectKey::new("ns", "web"));
    world.hear(Event::Slice(Change::Apply(Arc::new(
        serde_json::from_value(slice).unwrap(),
    ))));

    world.hear(Event::Service(Change::Reset(vec![placeholder.clone()])));
    assert_eq!(world.controller.plan(&key), None);

    world.marked.clear();
    world.hear(Event::Service(Change::Delete(placeholder)));
    assert_eq!(world.marked, std::slice::from_ref(&key));
    assert_eq!(
        world.controller.plan(&key).unwrap().to_string(),
        "delete slice web-1"
    );
}

/// The controller against a server that answers at once.
struct World {
    controller: EndpointsController,
    revision: u64,
    slices: BTreeMap<String, Slice>,
    marked: Vec<ObjectKey>,
    /// How often the pod of each number has been deleted: another pod each time.
    lives: BTreeMap<u8, u32>,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            controller: EndpointsController::new(Recorder::new("test").0),
            revision: 0,
            slices: BTreeMap::new(),
            marked: Vec::new(),
            lives: BTreeMap::new(),
        };
        world.hear(Event::Service(Change::Reset(vec![])));
        world.hear(Event::Pod(Change::Reset(vec![])));
        world.hear(Event::Node(Change::Reset(vec![])));
        world.hear(Event::Endpoints(Change::Reset(vec![])));
        world.hear(Event::Slice(Change::Reset(vec![])));
        assert!(world.controller.is_synced());
        world
    }

    fn hear(&mut self, event: Event) {
        let marked = &mut self.marked;
        self.controller.observe(event, &mut |key| marked.push(key));
    }

    fn revision(&mut self) -> String {
        self.revision += 1;
        self.revision.to_string()
    }

    fn service(&mut self, name: &str, app: &str) {
        let revision = self.revision();
        let object = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": format!("uid-{name}"), "resourceVersion": revision},
            "spec": {"selector": {"app": app}, "clusterIP": "10.0.0.1", "ports": [{"port": 80}]},
        });
        self.hear(Event::Service(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    fn pod(&mut self, number: u8, app: &str, ready: bool) -> types::Pod {
        let revision = self.revision();
        let life = self.lives.get(&number).copied().unwrap_or_default();
        let object = json!({
            "metadata": {"name": format!("p{number}"), "namespace": "ns", "uid": format!("pod-{number}-{life}"),
                         "resourceVersion": revision, "labels": {"app": app, "tier": "any"}},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"podIP": format!("10.1.0.{number}"),
                       "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]},
        });
        serde_json::from_value(object).unwrap()
    }

    fn hear_pod(&mut self, number: u8, app: &str, ready: bool) {
        let pod = self.pod(number, app, ready);
        self.hear(Event::Pod(Change::Apply(Arc::new(pod))));
    }

    /// Applies the plans of all marked keys. Returns the number of plans.
    fn settle(&mut self) -> usize {
        let mut worked = 0;
        while let Some(key) = self.marked.pop() {
            let Some(plan) = self.controller.plan(&key) else {
                continue;
            };
            worked += 1;
            for op in plan.ops {
                let stored = self.write(&key, op);
                self.hear(stored);
            }
        }
        worked
    }

    fn write(&mut self, key: &ObjectKey, op: Operation) -> Event {
        let revision = self.revision();
        let meta = |name: String, replaces: Option<Version>| ObjectMeta {
            namespace: Some(key.namespace.clone()),
            uid: Some(replaces.map_or_else(|| format!("uid-{revision}"), |replaces| replaces.uid)),
            name: Some(name),
            resource_version: Some(revision.clone()),
            ..ObjectMeta::default()
        };
        match op {
            Operation::WriteSlice {
                name,
                slice,
                replaces,
            } => {
                self.slices.insert(name.clone(), slice.clone());
                Event::Slice(Change::Apply(Arc::new(slice.to_object(meta(name, replaces)))))
            }
            Operation::DeleteSlice { name, version } => {
                self.slices.remove(&name);
                let metadata = meta(name, Some(version));
                Event::Slice(Change::Delete(Arc::new(EndpointSlice {
                    metadata,
                    ..EndpointSlice::default()
                })))
            }
            Operation::WriteEndpoints { endpoints, replaces } => {
                let object = endpoints.to_object(meta(key.name.clone(), replaces));
                Event::Endpoints(Change::Apply(Arc::new(object)))
            }
            Operation::DeleteEndpoints { version } => {
                let metadata = meta(key.name.clone(), Some(version));
                Event::Endpoints(Change::Delete(Arc::new(core::Endpoints {
                    metadata,
                    subsets: None,
                })))
            }
        }
    }

    fn endpoints_of(&self, service: &str) -> Vec<String> {
        let slices = self
            .slices
            .values()
            .filter(|slice| slice.labels.get(LABEL_SERVICE_NAME).map(String::as_str) == Some(service));
        let endpoints = slices.flat_map(|slice| &slice.endpoints);
        let mut found: Vec<String> = endpoints.map(|e| format!("{} {}", e.address, e.ready)).collect();
        found.sort();
        found
    }
}

#[tokio::test]
async fn a_pod_that_changes_its_labels_changes_its_services() {
    let mut world = World::new();
    world.service("a", "a");
    world.service("b", "b");
    world.hear_pod(1, "a", true);
    world.settle();
    assert_eq!(
        (world.endpoints_of("a"), world.endpoints_of("b")),
        (vec!["10.1.0.1 true".to_string()], vec![])
    );
    world.hear_pod(1, "b", true);
    assert_eq!(world.settle(), 2);
    assert_eq!(
        (world.endpoints_of("a"), world.endpoints_of("b")),
        (vec![], vec!["10.1.0.1 true".to_string()])
    );
}

#[tokio::test]
async fn a_pod_of_no_service_marks_nothing() {
    let mut world = World::new();
    world.service("a", "a");
    world.settle();
    world.hear_pod(1, "x", true);
    assert_eq!(world.marked, []);
}

#[tokio::test]
async fn an_older_state_changes_nothing() {
    let mut world = World::new();
    world.service("a", "a");
    let old = world.pod(1, "a", false);
    world.hear_pod(1, "a", true);
    world.settle();
    world.hear(Event::Pod(Change::Apply(Arc::new(old))));
    assert_eq!(world.settle(), 0);
    assert_eq!(world.endpoints_of("a"), ["10.1.0.1 true"]);
}

#[tokio::test]
async fn endpoints_of_a_deleted_service_are_deleted() {
    let mut world = World::new();
    world.service("a", "a");
    world.hear_pod(1, "a", true);
    world.settle();
    world.hear(Event::Service(Change::Reset(vec![])));
    world.settle();
    assert!(world.slices.is_empty());
    assert!(
        world
            .controller
            .endpoints
            .get(&ObjectKey::new("ns", "a"))
            .is_none()
    );
    assert!(world.controller.slices_of.is_empty());
}

impl World {
    /// The Service `a` without its selector.
    fn take_selector(&mut self, uid: &str) {
        let revision = self.revision();
        let object = json!({
            "metadata": {"name": "a", "namespace": "ns", "uid": uid, "resourceVersion": revision},
            "spec": {"clusterIP": "10.0.0.1", "ports": [{"port": 80}]},
        });
        let object = Arc::new(serde_json::from_value(object).unwrap());
        self.hear(Event::Service(Change::Apply(object)));
    }

    fn edit_endpoints(&mut self, ip: &str) {
        let revision = self.revision();
        let key = ObjectKey::new("ns", "a");
        let uid = self.controller.endpoints.get(&key).unwrap().0.uid.clone();
        let object = json!({
            "metadata": {"name": "a", "namespace": "ns", "uid": uid, "resourceVersion": revision,
                         "labels": {"endpoints.kubernetes.io/managed-by": "endpoint-controller"}},
            "subsets": [{"addresses": [{"ip": ip}], "ports": [{"port": 80, "protocol": "TCP"}]}],
        });
        let object = Arc::new(serde_json::from_value(object).unwrap());
        self.hear(Event::Endpoints(Change::Apply(object)));
    }
}

#[tokio::test]
async fn endpoints_outlive_the_selector_until_a_user_edits_them() {
    let mut world = World::new();
    world.service("a", "a");
    world.hear_pod(1, "a", true);
    world.settle();
    let before = world.slices.clone();
    world.take_selector("uid-a");
    assert_eq!(world.settle(), 0);
    world.hear_pod(1, "a", false);
    world.hear_pod(2, "a", true);
    assert_eq!(world.settle(), 0, "pods no longer matter");
    assert_eq!(world.slices, before);
    world.edit_endpoints("192.0.2.1");
    world.settle();
    assert_eq!(world.endpoints_of("a"), ["192.0.2.1 true"]);
    world.edit_endpoints("192.0.2.2");
    world.settle();
    assert_eq!(world.endpoints_of("a"), ["192.0.2.2 true"]);
    world.service("a", "a");
    world.settle();
    assert_eq!(world.endpoints_of("a"), ["10.1.0.1 false", "10.1.0.2 true"]);
}

#[tokio::test]
async fn a_new_service_inherits_nothing_made_from_the_former_selector() {
    let mut world = World::new();
    world.service("a", "a");
    world.hear_pod(1, "a", true);
    world.settle();
    world.hear(Event::Service(Change::Reset(vec![])));
    world.take_selector("another");
    world.settle();
    assert_eq!(world.endpoints_of("a"), [""; 0]);
    assert!(
        world
            .controller
            .endpoints
            .get(&ObjectKey::new("ns", "a"))
            .is_none()
    );
}

#[derive(Debug, Clone)]
enum Step {
    Pod(u8, u8, bool),
    PodGone(u8),
    Service(u8, u8),
    Relist,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0u8..20, 0u8..3, any::<bool>()).prop_map(|(n, app, ready)| Step::Pod(n, app, ready)),
        2 => (0u8..20).prop_map(Step::PodGone),
        1 => (0u8..4, 0u8..3).prop_map(|(n, app)| Step::Service(n, app)),
        1 => Just(Step::Relist),
    ];
    proptest::collection::vec(step, 0..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// After any order of changes, each Service has exactly the ready and unready pods that it selects.
    #[test]
    fn endpoints_follow_the_pods(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _guard = runtime.enter();
        let mut world = World::new();
        let (mut pods, mut services) = (BTreeMap::new(), BTreeMap::new());
        for step in steps {
            match step {
                Step::Pod(number, app, ready) => {
                    world.hear_pod(number, &format!("a{app}"), ready);
                    pods.insert(number, (app, ready));
                }
                Step::PodGone(number) => {
                    let Some((app, ready)) = pods.remove(&number) else { continue };
                    let gone = world.pod(number, &format!("a{app}"), ready);
                    world.hear(Event::Pod(Change::Delete(Arc::new(gone))));
                    *world.lives.entry(number).or_default() += 1;
                }
                Step::Service(number, app) => {
                    world.service(&format!("s{number}"), &format!("a{app}"));
                    services.insert(number, app);
                }
                Step::Relist => {
                    let all: Vec<Arc<types::Pod>> = pods
                        .clone()
                        .into_iter()
                        .map(|(number, (app, ready))| Arc::new(world.pod(number, &format!("a{app}"), ready)))
                        .collect();
                    world.hear(Event::Pod(Change::Reset(all)));
                }
            }
            world.settle();
            for (service, app) in &services {
                let mine = pods.iter().filter(|(_, (other, _))| other == app);
                let mut wanted: Vec<String> = mine.map(|(n, (_, ready))| format!("10.1.0.{n} {ready}")).collect();
                wanted.sort();
                prop_assert_eq!(world.endpoints_of(&format!("s{service}")), wanted);
            }
        }
    }
}
