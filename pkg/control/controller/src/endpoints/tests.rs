use std::collections::BTreeMap;
use std::net::IpAddr;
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
    let slice = json!({
        "metadata": {"name": "web-1", "namespace": "ns", "labels": labels},
        "addressType": "IPv4",
    });

    let mut fixture = Fixture::new();
    let key = ObjectKey::new("ns", "web");
    fixture.observe(Event::Slice(Change::Apply(Arc::new(
        serde_json::from_value(slice).unwrap(),
    ))));

    fixture.observe(Event::Service(Change::Reset(vec![placeholder.clone()])));
    assert_eq!(fixture.controller.plan(&key), None);

    fixture.marked.clear();
    fixture.observe(Event::Service(Change::Delete(placeholder)));
    assert_eq!(fixture.marked, std::slice::from_ref(&key));
    assert_eq!(
        fixture.controller.plan(&key).unwrap().to_string(),
        "delete slice web-1"
    );
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Backend {
    address: IpAddr,
    is_ready: bool,
}

fn backend(address: &str, is_ready: bool) -> Backend {
    Backend {
        address: address.parse().unwrap(),
        is_ready,
    }
}

/// The metadata that the server gives an object in the namespace `ns`.
fn stored_metadata(name: String, replaces: Option<Version>, revision: String) -> ObjectMeta {
    let uid = match replaces {
        Some(replaces) => replaces.uid,
        None => format!("uid-{revision}"),
    };
    ObjectMeta {
        namespace: Some("ns".to_string()),
        name: Some(name),
        uid: Some(uid),
        resource_version: Some(revision),
        ..ObjectMeta::default()
    }
}

/// The controller with a fake server that responds immediately.
struct Fixture {
    controller: EndpointsController,
    revision: u64,
    slices: BTreeMap<String, Slice>,
    marked: Vec<ObjectKey>,
    /// How often the pod of each number has been deleted. Each replacement has a new uid.
    generations: BTreeMap<u8, u32>,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self {
            controller: EndpointsController::new(Recorder::new("test").0),
            revision: 0,
            slices: BTreeMap::new(),
            marked: Vec::new(),
            generations: BTreeMap::new(),
        };

        fixture.observe(Event::Service(Change::Reset(vec![])));
        fixture.observe(Event::Pod(Change::Reset(vec![])));
        fixture.observe(Event::Node(Change::Reset(vec![])));
        fixture.observe(Event::Endpoints(Change::Reset(vec![])));
        fixture.observe(Event::Slice(Change::Reset(vec![])));
        assert!(fixture.controller.is_synced());
        fixture
    }

    fn observe(&mut self, event: Event) {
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
            "metadata": {
                "name": name,
                "namespace": "ns",
                "uid": format!("uid-{name}"),
                "resourceVersion": revision,
            },
            "spec": {"selector": {"app": app}, "clusterIP": "10.0.0.1", "ports": [{"port": 80}]},
        });
        self.observe(Event::Service(Change::Apply(Arc::new(
            serde_json::from_value(object).unwrap(),
        ))));
    }

    fn pod(&mut self, number: u8, app: &str, ready: bool) -> types::Pod {
        let revision = self.revision();
        let generation = self.generations.get(&number).copied().unwrap_or_default();
        let object = json!({
            "metadata": {
                "name": format!("p{number}"),
                "namespace": "ns",
                "uid": format!("pod-{number}-{generation}"),
                "resourceVersion": revision,
                "labels": {"app": app, "tier": "any"},
            },
            "spec": {"nodeName": "n1", "containers": []},
            "status": {
                "podIP": format!("10.1.0.{number}"),
                "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
            },
        });
        serde_json::from_value(object).unwrap()
    }

    fn observe_pod(&mut self, number: u8, app: &str, ready: bool) {
        let pod = self.pod(number, app, ready);
        self.observe(Event::Pod(Change::Apply(Arc::new(pod))));
    }

    /// Applies the plans of all marked keys. Returns the number of plans.
    fn run_until_idle(&mut self) -> usize {
        let mut plan_count = 0;
        while let Some(key) = self.marked.pop() {
            let Some(plan) = self.controller.plan(&key) else {
                continue;
            };

            plan_count += 1;
            for op in plan.ops {
                let stored = self.write(&key, op);
                self.observe(stored);
            }
        }
        plan_count
    }

    fn write(&mut self, key: &ObjectKey, op: Operation) -> Event {
        let revision = self.revision();

        match op {
            Operation::WriteSlice {
                name,
                slice,
                replaces,
            } => {
                self.slices.insert(name.clone(), slice.clone());
                Event::Slice(Change::Apply(Arc::new(
                    slice.to_object(stored_metadata(name, replaces, revision)),
                )))
            }
            Operation::DeleteSlice { name, version } => {
                self.slices.remove(&name);
                let metadata = stored_metadata(name, Some(version), revision);
                Event::Slice(Change::Delete(Arc::new(EndpointSlice {
                    metadata,
                    ..EndpointSlice::default()
                })))
            }
            Operation::WriteEndpoints { endpoints, replaces } => {
                let object = endpoints.to_object(stored_metadata(key.name.clone(), replaces, revision));
                Event::Endpoints(Change::Apply(Arc::new(object)))
            }
            Operation::DeleteEndpoints { version } => {
                let metadata = stored_metadata(key.name.clone(), Some(version), revision);
                Event::Endpoints(Change::Delete(Arc::new(core::Endpoints {
                    metadata,
                    subsets: None,
                })))
            }
        }
    }

    fn endpoints_of(&self, service: &str) -> Vec<Backend> {
        let mut found: Vec<Backend> = self
            .slices
            .values()
            .filter(|slice| slice.labels.get(LABEL_SERVICE_NAME).map(String::as_str) == Some(service))
            .flat_map(|slice| &slice.endpoints)
            .map(|endpoint| Backend {
                address: endpoint.address,
                is_ready: endpoint.ready,
            })
            .collect();
        found.sort();
        found
    }
}

#[tokio::test]
async fn a_pod_that_changes_its_labels_changes_its_services() {
    let mut fixture = Fixture::new();
    fixture.service("a", "a");
    fixture.service("b", "b");
    fixture.observe_pod(1, "a", true);

    fixture.run_until_idle();
    assert_eq!(fixture.endpoints_of("a"), [backend("10.1.0.1", true)]);
    assert_eq!(fixture.endpoints_of("b"), []);

    fixture.observe_pod(1, "b", true);
    assert_eq!(fixture.run_until_idle(), 2);
    assert_eq!(fixture.endpoints_of("a"), []);
    assert_eq!(fixture.endpoints_of("b"), [backend("10.1.0.1", true)]);
}

#[tokio::test]
async fn a_pod_of_no_service_marks_nothing() {
    let mut fixture = Fixture::new();
    fixture.service("a", "a");
    fixture.run_until_idle();

    fixture.observe_pod(1, "x", true);
    assert_eq!(fixture.marked, []);
}

#[tokio::test]
async fn an_older_state_changes_nothing() {
    let mut fixture = Fixture::new();
    fixture.service("a", "a");
    let old = fixture.pod(1, "a", false);
    fixture.observe_pod(1, "a", true);
    fixture.run_until_idle();

    fixture.observe(Event::Pod(Change::Apply(Arc::new(old))));
    assert_eq!(fixture.run_until_idle(), 0);
    assert_eq!(fixture.endpoints_of("a"), [backend("10.1.0.1", true)]);
}

#[tokio::test]
async fn endpoints_of_a_deleted_service_are_deleted() {
    let mut fixture = Fixture::new();
    fixture.service("a", "a");
    fixture.observe_pod(1, "a", true);
    fixture.run_until_idle();

    fixture.observe(Event::Service(Change::Reset(vec![])));
    fixture.run_until_idle();

    assert!(fixture.slices.is_empty());
    assert!(
        fixture
            .controller
            .endpoints
            .get(&ObjectKey::new("ns", "a"))
            .is_none()
    );
    assert!(fixture.controller.slices_of.is_empty());
}

impl Fixture {
    /// Applies the Service `a` without its selector.
    fn remove_selector(&mut self, uid: &str) {
        let revision = self.revision();
        let object = json!({
            "metadata": {"name": "a", "namespace": "ns", "uid": uid, "resourceVersion": revision},
            "spec": {"clusterIP": "10.0.0.1", "ports": [{"port": 80}]},
        });
        let object = Arc::new(serde_json::from_value(object).unwrap());
        self.observe(Event::Service(Change::Apply(object)));
    }

    fn edit_endpoints(&mut self, ip: &str) {
        let revision = self.revision();
        let key = ObjectKey::new("ns", "a");
        let (version, _) = self.controller.endpoints.get(&key).unwrap();

        let object = json!({
            "metadata": {
                "name": "a",
                "namespace": "ns",
                "uid": version.uid,
                "resourceVersion": revision,
                "labels": {"endpoints.kubernetes.io/managed-by": "endpoint-controller"},
            },
            "subsets": [{"addresses": [{"ip": ip}], "ports": [{"port": 80, "protocol": "TCP"}]}],
        });
        let object = Arc::new(serde_json::from_value(object).unwrap());
        self.observe(Event::Endpoints(Change::Apply(object)));
    }
}

#[tokio::test]
async fn endpoints_outlive_the_selector_until_a_user_edits_them() {
    let mut fixture = Fixture::new();
    fixture.service("a", "a");
    fixture.observe_pod(1, "a", true);
    fixture.run_until_idle();

    let before = fixture.slices.clone();

    fixture.remove_selector("uid-a");
    assert_eq!(fixture.run_until_idle(), 0);

    fixture.observe_pod(1, "a", false);
    fixture.observe_pod(2, "a", true);
    assert_eq!(fixture.run_until_idle(), 0, "pods no longer matter");
    assert_eq!(fixture.slices, before);

    fixture.edit_endpoints("192.0.2.1");
    fixture.run_until_idle();
    assert_eq!(fixture.endpoints_of("a"), [backend("192.0.2.1", true)]);

    fixture.edit_endpoints("192.0.2.2");
    fixture.run_until_idle();
    assert_eq!(fixture.endpoints_of("a"), [backend("192.0.2.2", true)]);

    fixture.service("a", "a");
    fixture.run_until_idle();
    assert_eq!(
        fixture.endpoints_of("a"),
        [backend("10.1.0.1", false), backend("10.1.0.2", true)]
    );
}

#[tokio::test]
async fn a_new_service_inherits_nothing_made_from_the_former_selector() {
    let mut fixture = Fixture::new();
    fixture.service("a", "a");
    fixture.observe_pod(1, "a", true);
    fixture.run_until_idle();

    fixture.observe(Event::Service(Change::Reset(vec![])));
    fixture.remove_selector("another");
    fixture.run_until_idle();

    assert_eq!(fixture.endpoints_of("a"), []);
    assert!(
        fixture
            .controller
            .endpoints
            .get(&ObjectKey::new("ns", "a"))
            .is_none()
    );
}

#[derive(Debug, Clone)]
enum Step {
    Pod(u8, u8, bool),
    DeletePod(u8),
    Service(u8, u8),
    Relist,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (0u8..20, 0u8..3, any::<bool>()).prop_map(|(n, app, ready)| Step::Pod(n, app, ready)),
        2 => (0u8..20).prop_map(Step::DeletePod),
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

        let mut fixture = Fixture::new();
        let mut pods = BTreeMap::new();
        let mut services = BTreeMap::new();

        for step in steps {
            match step {
                Step::Pod(number, app, ready) => {
                    fixture.observe_pod(number, &format!("a{app}"), ready);
                    pods.insert(number, (app, ready));
                }
                Step::DeletePod(number) => {
                    let Some((app, ready)) = pods.remove(&number) else { continue };
                    let deleted = fixture.pod(number, &format!("a{app}"), ready);
                    fixture.observe(Event::Pod(Change::Delete(Arc::new(deleted))));
                    *fixture.generations.entry(number).or_default() += 1;
                }
                Step::Service(number, app) => {
                    fixture.service(&format!("s{number}"), &format!("a{app}"));
                    services.insert(number, app);
                }
                Step::Relist => {
                    let mut all = Vec::new();
                    for (number, (app, ready)) in &pods {
                        all.push(Arc::new(fixture.pod(*number, &format!("a{app}"), *ready)));
                    }
                    fixture.observe(Event::Pod(Change::Reset(all)));
                }
            }

            fixture.run_until_idle();
            for (service, app) in &services {
                let expected: Vec<Backend> = pods
                    .iter()
                    .filter(|(_, (pod_app, _))| pod_app == app)
                    .map(|(number, (_, ready))| backend(&format!("10.1.0.{number}"), *ready))
                    .collect();
                prop_assert_eq!(fixture.endpoints_of(&format!("s{service}")), expected);
            }
        }
    }
}
