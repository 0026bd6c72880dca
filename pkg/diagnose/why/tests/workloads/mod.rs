//! Services without endpoints because of their Deployments, pods, claims and the like.

use serde_json::{Value, json};
use svcnet_why::findings;
use svcnet_why::workload::{Controller, Workload};

use crate::failure_text;
use crate::world::World;

/// A node with a kubelet, and the Service `web`, which selects `app=nginx`.
fn world() -> World {
    let mut world = World::new().service("web");
    let mut info = serde_json::to_value(k8s_openapi::api::core::v1::NodeSystemInfo::default()).unwrap();
    info["kubeletVersion"] = json!("v1.34.3");
    for node in &mut world.cluster.nodes {
        node.status.as_mut().unwrap().node_info = serde_json::from_value(info.clone()).unwrap();
    }
    world
}

impl World {
    /// A pod of the Deployment `web`.
    fn replica(mut self, name: &str, spec: &Value, status: &Value) -> Self {
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "web-1",
            "uid": "u",
            "controller": true,
        });
        let metadata = json!({
            "namespace": "default",
            "name": name,
            "labels": {"app": "nginx"},
            "ownerReferences": [owner],
        });

        let pod = json!({"metadata": metadata, "spec": spec, "status": status});
        self.cluster.pods.push(serde_json::from_value(pod).unwrap());

        let app = json!({"app": "nginx"});
        let spec = json!({"replicas": 1});
        self.workload("Deployment", "web", None, &app, &spec, &json!({}))
            .workload(
                "ReplicaSet",
                "web-1",
                Some("web"),
                &app,
                &json!({"replicas": 1}),
                &json!({}),
            )
    }

    fn workload(
        mut self,
        kind: &'static str,
        name: &str,
        deployment: Option<&str>,
        labels: &Value,
        spec: &Value,
        status: &Value,
    ) -> Self {
        let owner = deployment.map(|name| {
            json!({
                "apiVersion": "apps/v1",
                "kind": "Deployment",
                "name": name,
                "uid": "u",
                "controller": true,
            })
        });
        let owners: Vec<Value> = owner.into_iter().collect();

        let mut spec = spec.clone();
        spec["selector"] = json!({"matchLabels": labels});
        spec["template"] = json!({"metadata": {"labels": labels}});
        let object = json!({
            "metadata": {"namespace": "default", "name": name, "ownerReferences": owners},
            "spec": spec,
            "status": status,
        });

        let workload = Workload::of(kind, &serde_json::from_value(object).unwrap());
        self.cluster.workloads.push(workload);
        self
    }

    /// Adds an Event that is older than those added before.
    fn event(mut self, kind: &str, name: &str, reason: &str, message: &str) -> Self {
        let event = json!({
            "metadata": {},
            "involvedObject": {"kind": kind, "namespace": "default", "name": name},
            "reason": reason,
            "message": message,
        });
        self.cluster.events.push(serde_json::from_value(event).unwrap());
        self
    }

    fn reason(&self) -> String {
        let service = self.cluster.service("default", "web").unwrap();
        let sentence = findings::no_endpoints(&self.cluster, service).sentence();

        // `svcnet why` and `svcnet status` report the same cause.
        let text = self.why("visitor", "web:80");
        let (text, hint) = failure_text(&text).split_once('\n').unwrap();
        let hint = hint.trim_end().replacen("hint: ", "; ", 1);

        assert_eq!(
            format!("the Service default/web {sentence}"),
            format!("{text}{hint}")
        );
        sentence
    }
}

fn spec_on_node(node: &str) -> Value {
    json!({"nodeName": node, "containers": [{"name": "app"}]})
}

fn waiting(reason: &str, message: &str) -> Value {
    json!({
        "phase": "Pending",
        "containerStatuses": [{
            "name": "app",
            "image": "ngnix:1",
            "state": {"waiting": {"reason": reason, "message": message}},
        }],
    })
}

fn pull_failure(cause: &str) -> String {
    let back_off = waiting("ImagePullBackOff", "Back-off pulling image \"ngnix:1\"");
    let message = format!(
        "Failed to pull image \"ngnix:1\": failed to pull and unpack image \"docker.io/library/ngnix:1\": \
         failed to resolve reference \"docker.io/library/ngnix:1\": {cause}"
    );
    let world = world().replica("web-1-a", &spec_on_node("n2"), &back_off);
    let world = world.event("Pod", "web-1-a", "Failed", "Error: ImagePullBackOff");
    world.event("Pod", "web-1-a", "Failed", &message).reason()
}

#[test]
fn an_image_cannot_be_pulled() {
    assert_eq!(
        pull_failure("docker.io/library/ngnix:1: not found"),
        "has no ready endpoint: its Deployment web cannot pull the image ngnix:1: not found; correct its \
         name: kubectl -n default set image deployment/web app=IMAGE"
    );

    assert_eq!(
        pull_failure(
            "pull access denied, repository does not exist or may require authorization: server message: \
             insufficient_scope"
        ),
        "has no ready endpoint: its Deployment web cannot pull the image ngnix:1: pull access denied, \
         repository does not exist or may require authorization; correct its name: kubectl -n default set \
         image deployment/web app=IMAGE; a private image needs imagePullSecrets"
    );

    assert_eq!(
        pull_failure(
            "failed to do request: Head \"https://registry.test/v2/\": dial tcp 192.0.2.1:443: i/o timeout"
        ),
        "has no ready endpoint: its Deployment web cannot pull the image ngnix:1: dial tcp 192.0.2.1:443: \
         i/o timeout; check that n2 reaches the registry"
    );
}

fn crash_loop(reason: &str, code: i32, message: &str) -> String {
    let status = json!({
        "phase": "Running",
        "podIP": "10.244.1.2",
        "containerStatuses": [{
            "name": "app",
            "restartCount": 4,
            "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 40s"}},
            "lastState": {"terminated": {"reason": reason, "exitCode": code, "message": message}},
        }],
    });
    world().replica("web-1-a", &spec_on_node("n2"), &status).reason()
}

#[test]
fn a_container_keeps_ending() {
    assert_eq!(
        crash_loop("Error", 1, ""),
        "has no ready endpoint: its Deployment web keeps exiting with code 1 (container app); check its \
         log for the cause: kubectl -n default logs web-1-a -c app --previous"
    );

    assert!(
        crash_loop("Completed", 0, "")
            .contains("exiting with code 0 (container app); give it a command that keeps running")
    );

    assert_eq!(
        crash_loop("OOMKilled", 137, ""),
        "has no ready endpoint: its Deployment web exceeds its memory limit, so its container app is \
         OOM-killed; raise resources.limits.memory"
    );

    let start = "failed to create containerd task: OCI runtime create failed: unable to start container \
                 process: exec: \"serve\": executable file not found in $PATH: unknown";
    assert!(crash_loop("StartError", 128, start).contains(
        "its Deployment web cannot start: exec: \"serve\": executable file not found in $PATH; kubectl -n \
         default describe pod"
    ));
}

fn pending(message: &str) -> World {
    let condition =
        json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message});
    let spec = json!({
        "containers": [{"name": "app"}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
    });
    world().replica(
        "web-1-a",
        &spec,
        &json!({"phase": "Pending", "conditions": [condition]}),
    )
}

#[test]
fn pod_affinity_takes_precedence_over_a_cordon() {
    let world = pending("1 node(s) were unschedulable, 2 node(s) didn't match pod affinity rules.");
    assert!(world.reason().contains("; a single pod must match all"));
}

#[test]
fn the_cordoned_node_is_named() {
    let mut world = pending("1 node(s) were unschedulable.");
    let node = &mut world.cluster.nodes[0];
    node.spec.get_or_insert_default().unschedulable = Some(true);
    let command = format!("kubectl uncordon {}", node.metadata.name.as_ref().unwrap());
    assert!(world.reason().ends_with(&command));
}

#[test]
fn other_schedulers_and_gates_are_named() {
    for (field, value, expected) in [
        ("schedulerName", json!("nobody"), "the scheduler nobody"),
        ("schedulerName", json!("default-scheduler"), "svcnet server"),
        (
            "schedulingGates",
            json!([{"name": "a.io/b"}]),
            "schedulingGates (a.io/b)",
        ),
    ] {
        let mut spec = json!({"containers": [{"name": "app"}]});
        spec[field] = value;
        let reason = world()
            .replica("web-1-a", &spec, &json!({"phase": "Pending"}))
            .reason();
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn the_service_account_is_missing() {
    let message = "error looking up service account default/nope: serviceaccount \"nope\" not found";
    let status = json!({"conditions": [{"type": "ReplicaFailure", "status": "True", "message": message}]});
    let reason = single_workload("Deployment", &json!({"replicas": 1}), &status).reason();
    assert!(reason.ends_with("kubectl -n default create serviceaccount nope"));
}

#[test]
fn the_short_name_of_a_member_is_recognized_from_a_node() {
    let world = World::new()
        .headless_service("db")
        .pod("db-0", "n2", "10.244.1.2", "nginx");
    let text = world.why("n2", "db-0.db:80");
    assert!(text.contains("db-0.db has no DNS record"), "{text}");
}

#[test]
fn no_node_can_run_the_pod() {
    let no_cpu = "0/3 nodes are available: 3 Insufficient cpu. \
                  preemption: 0/3 nodes are available: 3 No preemption victims found.";
    assert_eq!(
        pending(no_cpu).reason(),
        "has no ready endpoint: no node can run its Deployment web: 0/3 nodes are available: 3 \
         Insufficient cpu; lower the requests of its containers, or add a node"
    );

    let unbound = "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims.";
    let mut world = pending(unbound);
    world.cluster.claims = Some([].into());
    assert!(world.reason().contains(
        "its Deployment web needs the PersistentVolumeClaim data, which does not exist; create it"
    ));

    let key = svcnet_model::types::ObjectKey::new("default", "data");
    world.cluster.claims = Some([(key, "Pending".to_string())].into());
    let why = "no persistent volumes available for this claim and no storage class is set";
    let mut world = world.event("PersistentVolumeClaim", "data", "FailedBinding", why);
    assert!(world.reason().contains(&format!(
        "its Deployment web is waiting for the PersistentVolumeClaim data: {why}; set"
    )));

    for node in &mut world.cluster.nodes {
        node.status.as_mut().unwrap().node_info = None;
    }
    world.cluster.claims = None;
    assert!(
        world
            .reason()
            .contains("no node can run its Deployment web, because no node has a kubelet")
    );
}

#[test]
fn a_running_pod_is_not_ready() {
    let ready =
        json!({"type": "Ready", "status": "False", "message": "containers with unready status: [app]"});
    let status = json!({
        "phase": "Running",
        "podIP": "10.244.1.2",
        "conditions": [ready],
        "containerStatuses": [{"name": "app", "state": {"running": {}}}],
    });
    let world = world().replica("web-1-a", &spec_on_node("n2"), &status);
    assert!(
        world
            .reason()
            .contains("its Deployment web is not ready: containers with unready status: [app]")
    );

    let failed = "Readiness probe failed: HTTP probe failed with statuscode: 503";
    assert_eq!(
        world.event("Pod", "web-1-a", "Unhealthy", failed).reason(),
        "has no ready endpoint: its Deployment web fails its readiness probe: HTTP probe failed with \
         statuscode: 503; correct the probe, or check why the process does not respond: kubectl -n \
         default logs web-1-a"
    );
}

fn with_replica(status: &Value) -> World {
    world().replica("web-1-a", &spec_on_node("n2"), status)
}

#[test]
fn a_config_map_or_secret_is_missing() {
    assert_eq!(
        with_replica(&waiting(
            "CreateContainerConfigError",
            "configmap \"settings\" not found"
        ))
        .reason(),
        "has no ready endpoint: its Deployment web needs the ConfigMap settings, which does not exist; \
         create it in the namespace default, or correct its name in the pod"
    );

    let mount = "MountVolume.SetUp failed for volume \"secret\" : secret \"web-secret\" not found";
    let world = with_replica(&waiting("ContainerCreating", "")).event("Pod", "web-1-a", "FailedMount", mount);
    assert!(
        world
            .reason()
            .contains("needs the Secret web-secret, which does not exist")
    );
}

/// The workload `web`, whose pods the Service selects.
fn single_workload(kind: &'static str, spec: &Value, status: &Value) -> World {
    world().workload(kind, "web", None, &json!({"app": "nginx"}), spec, status)
}

#[test]
fn a_workload_has_no_pods() {
    let empty = json!({});
    assert_eq!(
        single_workload("Deployment", &json!({"replicas": 0}), &empty).reason(),
        "has no endpoints: its Deployment web is scaled to 0; kubectl -n default scale deployment/web \
         --replicas=1"
    );

    let quota = "pods \"web-1-a\" is forbidden: exceeded quota: small, requested: pods=1, used: pods=3, \
                 limited: pods=3";
    let rejected = json!({"conditions": [{"type": "ReplicaFailure", "status": "True", "message": quota}]});
    assert_eq!(
        single_workload("Deployment", &json!({"replicas": 1}), &rejected).reason(),
        "has no endpoints: the API server rejects the pods of its Deployment web: exceeded quota: small, \
         requested: pods=1, used: pods=3, limited: pods=3; raise the quota, or free what uses it: kubectl \
         -n default describe quota"
    );

    let error = format!("create Pod web-0 in StatefulSet web failed error: {quota}");
    let set = single_workload("StatefulSet", &json!({"replicas": 1}), &empty).event(
        "StatefulSet",
        "web",
        "FailedCreate",
        &error,
    );

    assert!(
        set.reason()
            .contains("rejects the pods of its StatefulSet web: exceeded quota")
    );

    let complete = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    assert!(
        single_workload("Job", &empty, &complete)
            .reason()
            .contains("its Job web has finished; a Service needs pods that keep running")
    );

    assert!(
        single_workload("Job", &json!({"suspend": true}), &empty)
            .reason()
            .contains("its Job web is suspended")
    );

    let unscheduled = json!({"observedGeneration": 1, "desiredNumberScheduled": 0});
    assert!(
        single_workload("DaemonSet", &empty, &unscheduled)
            .reason()
            .contains("its DaemonSet web cannot run on any node")
    );

    assert!(
        single_workload("Deployment", &empty, &empty)
            .reason()
            .contains("its Deployment web has created no pods yet")
    );
}

#[test]
fn only_a_command_that_ends_the_hint_is_offered() {
    fn command(world: &World) -> Option<String> {
        let service = world.cluster.service("default", "web").unwrap();
        findings::diagnose_no_endpoints(&world.cluster, service).command
    }

    let idle = single_workload("Deployment", &json!({"replicas": 0}), &json!({}));
    let scale = "kubectl -n default scale deployment/web --replicas=1";
    assert_eq!(command(&idle).as_deref(), Some(scale));

    let misspelled = with_replica(&waiting("ErrImagePull", "not found"));
    let set_image = "kubectl -n default set image deployment/web app=IMAGE";
    assert_eq!(command(&misspelled).as_deref(), Some(set_image));

    let cordoned = pending("0/1 nodes are available: 1 node(s) were unschedulable.");
    assert!(cordoned.reason().ends_with("; kubectl uncordon a node"));
    assert_eq!(command(&cordoned), None);
}

#[test]
fn the_pods_of_the_deployment_have_other_labels() {
    let labels = json!({"app": "web", "tier": "front"});
    let world = world().workload(
        "Deployment",
        "web",
        None,
        &labels,
        &json!({"replicas": 1}),
        &json!({}),
    );

    assert_eq!(
        world.reason(),
        "has no endpoints: it selects pods with app=nginx, but the pods of the Deployment web have \
         app=web; kubectl -n default set selector service/web app=web,tier=front"
    );
}

#[test]
fn pods_that_ended_explain_nothing_while_others_should_run() {
    let failed = json!({"phase": "Failed"});
    let world = world().replica("web-1-a", &spec_on_node("n2"), &failed).replica(
        "web-1-b",
        &spec_on_node("n2"),
        &waiting("ErrImagePull", ""),
    );

    assert!(
        world
            .reason()
            .starts_with("has no ready endpoint: its Deployment web cannot pull the image ngnix:1; check")
    );
}

#[test]
fn ports_that_no_container_declares_are_named() {
    let mut world = World::new().service("web").pods();
    assert_eq!(findings::undeclared_ports(&world.cluster), []);

    for pod in &mut world.cluster.pods {
        pod.spec.as_mut().unwrap().containers[0].ports.as_mut().unwrap()[0].container_port = 80;
    }

    let found = findings::undeclared_ports(&world.cluster);
    assert_eq!(
        found.iter().map(svcnet_why::Reason::sentence).collect::<Vec<_>>(),
        [
            "default/web targets port 8080 of its pods, which declare 80; connections are refused unless a \
             process listens there: check spec.ports[].targetPort"
        ]
    );

    // Only the kernel shows what is open.
    world.observed.closed_ports = vec![("10.244.2.2:8080".parse().unwrap(), vec![80])];
    let text = world.why("visitor", "web:80");
    assert!(
        text.ends_with(
            "\nreaches web1 on n2 (one of 2)\n\
             but not web2 on n3: no process in the pod web2 on n3 listens on port 8080/tcp; its open \
             tcp ports: 80\n\
             hint: set the Service's targetPort to 80, or make the process listen on 8080\n"
        ),
        "{text}"
    );
}

impl World {
    /// Makes the Rollout `web` the controller of the workloads of a kind.
    fn in_rollout(mut self, kind: &str) -> Self {
        for workload in self
            .cluster
            .workloads
            .iter_mut()
            .filter(|workload| workload.kind == kind)
        {
            workload.controller = Some(Controller {
                kind: "Rollout".to_string(),
                name: "web".to_string(),
            });
        }
        self
    }
}

/// The ReplicaSet `web-0`, which is scaled to 0.
fn with_old_replica_set() -> World {
    let app = json!({"app": "nginx"});
    world().workload(
        "ReplicaSet",
        "web-0",
        None,
        &app,
        &json!({"replicas": 0}),
        &json!({}),
    )
}

/// Adds the ReplicaSet `web-1`, whose pods the API server rejects.
fn with_rejected_replica_set() -> World {
    let app = json!({"app": "nginx"});
    let condition = json!({"type": "ReplicaFailure", "status": "True", "message": "no such class"});
    let status = json!({"conditions": [condition]});
    with_old_replica_set().workload(
        "ReplicaSet",
        "web-1",
        None,
        &app,
        &json!({"replicas": 1}),
        &status,
    )
}

#[test]
fn the_remedy_for_a_workload_with_a_custom_owner_changes_the_owner() {
    let without_owner = with_old_replica_set().in_rollout("ReplicaSet").reason();
    assert!(
        without_owner.ends_with("kubectl -n default edit rollout/web"),
        "{without_owner}"
    );

    let empty = json!({});
    let idle = json!({"replicas": 0});
    let scaled = with_old_replica_set().workload("Rollout", "web", None, &empty, &idle, &empty);
    assert_eq!(
        scaled.in_rollout("ReplicaSet").reason(),
        "has no endpoints: its Rollout web is scaled to 0; kubectl -n default scale rollout/web --replicas=1"
    );

    let app = json!({"app": "nginx"});
    let active = json!({"replicas": 1});
    let with_template = with_rejected_replica_set().workload("Rollout", "web", None, &app, &active, &empty);
    for world in [with_rejected_replica_set(), with_template] {
        let reason = world.in_rollout("ReplicaSet").reason();
        assert!(reason.contains("no such class"), "{reason}");
        assert!(reason.ends_with("edit rollout/web"), "{reason}");
    }

    let misspelled = world().replica(
        "web-1-a",
        &spec_on_node("n2"),
        &waiting("ErrImagePull", "not found"),
    );
    let reason = misspelled.in_rollout("Deployment").reason();
    assert!(
        reason.contains("its Rollout web cannot") && reason.ends_with("edit rollout/web"),
        "{reason}"
    );
}

impl World {
    /// A pod whose controller is the object `web` of a kind.
    fn owned_pod(self, api_version: &str, kind: &str, status: &Value) -> Self {
        let mut world = self.replica("web-1-a", &spec_on_node("n2"), status);
        let pod = world.cluster.pods.last_mut().unwrap();
        let owner = &mut pod.metadata.owner_references.as_mut().unwrap()[0];
        owner.api_version = api_version.to_string();
        owner.kind = kind.to_string();
        owner.name = "web".to_string();
        world
    }
}

#[test]
fn an_owner_is_not_confused_with_a_kind_of_another_group() {
    let failing = waiting("ErrImagePull", "not found");
    let empty = json!({});
    let controller = Some("other");

    for (kind, other, shown) in [
        ("Shop", "Shop.b.test", "Shop"),
        ("StatefulSet", "StatefulSet", "StatefulSet.a.test"),
    ] {
        let reason = world()
            .owned_pod("a.test/v1", kind, &failing)
            .workload(other, "web", controller, &empty, &empty, &empty)
            .reason();

        let remedy = format!("edit {}.a.test/web", kind.to_lowercase());
        assert!(
            reason.contains(&format!("its {shown} web cannot")) && reason.ends_with(&remedy),
            "{reason}"
        );
    }
}

#[test]
fn a_custom_kind_is_a_source_even_if_it_is_called_node() {
    let running = json!({"phase": "Running", "podIP": "10.244.2.9", "podIPs": [{"ip": "10.244.2.9"}]});
    let world = world().owned_pod("a.test/v1", "Node", &running);
    for source in ["node/web", "node.a.test/web"] {
        let text = world.why(source, "web:80");
        assert!(text.contains("the Node default/web has 1 pod"), "{text}");
    }
}

#[test]
fn events_belong_to_the_kind_of_their_group() {
    let app = json!({"app": "nginx"});
    for (kind, api_version, is_own) in [
        ("StatefulSet", "apps/v1", true),
        ("StatefulSet", "a.test/v1", false),
        ("StatefulSet.a.test", "a.test/v1", true),
        ("StatefulSet.a.test", "b.test/v1", false),
    ] {
        let mut world = world()
            .workload(kind, "web", None, &app, &json!({"replicas": 1}), &json!({}))
            .event("StatefulSet", "web", "FailedCreate", "no such class");

        world.cluster.events[0].involved_object.api_version = Some(api_version.to_string());

        assert_eq!(
            world.reason().contains("no such class"),
            is_own,
            "{kind}, {api_version}"
        );
    }
}
