//! Objects that are extreme, undecodable or keep failing, for all controllers.

use serde_json::{Value, json};
use svcnet_model::meta;

use crate::kind::{Kind, POD};
use crate::operation::Operation;
use crate::simulation::Simulation;

const WITH_PODS: [Kind; 6] = [
    Kind::DaemonSet,
    Kind::Deployment,
    Kind::Job,
    Kind::ReplicaSet,
    Kind::ReplicationController,
    Kind::StatefulSet,
];

/// A cluster with one node and the workload `web`, whose spec has these additional fields.
fn cluster(kind: Kind, mut spec: Value) -> Simulation {
    let labels = json!({"app": "web"});
    spec["template"]["metadata"]["labels"] = labels.clone();
    spec["template"]["spec"]["containers"] = json!([{"name": "c", "image": "v1", "resources": {}}]);
    spec["selector"] = match kind {
        Kind::ReplicationController => labels,
        _ => json!({"matchLabels": labels}),
    };

    let mut cluster = Simulation::new();
    cluster.set_node("n1", json!({}));
    cluster.create(kind, json!({"metadata": {"name": "web"}, "spec": spec}));
    cluster
}

#[test]
fn the_size_of_a_plan_does_not_follow_the_number_of_replicas() {
    let huge = json!({
        "replicas": i32::MAX,
        "podManagementPolicy": "Parallel",
        "parallelism": i32::MAX,
        "completions": i32::MAX,
        "completionMode": "Indexed",
    });
    let mut large = huge.clone();
    large["template"]["metadata"]["annotations"]["padding"] = json!("x".repeat(200_000));

    for kind in [Kind::Job, Kind::ReplicaSet, Kind::StatefulSet] {
        for (spec, expected) in [(&huge, 500), (&large, 2)] {
            let mut cluster = cluster(kind, spec.clone());
            while cluster.pod_creations() == 0 {
                cluster.deliver(1);
                assert!(cluster.step());
            }
            assert_eq!(cluster.pod_creations(), expected, "{kind:?}");
        }
    }
}

#[test]
fn a_rollout_with_the_largest_surge_completes() {
    for surge in [json!(i32::MAX), json!(format!("{}%", i64::MAX))] {
        let strategy = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 0}});
        let mut cluster = cluster(Kind::Deployment, json!({"replicas": 2, "strategy": strategy}));
        cluster.run();

        cluster.edit(Kind::Deployment.resource(), "web", |web| {
            web["spec"]["template"]["spec"]["containers"][0]["image"] = json!("v2");
        });
        cluster.run();

        let pods = cluster.list(POD);
        let images: Vec<_> = pods
            .iter()
            .map(|pod| &pod["spec"]["containers"][0]["image"])
            .collect();
        assert_eq!(images, ["v2", "v2"]);
    }
}

#[test]
fn a_workload_whose_spec_does_not_decode_is_reported_once_and_left_alone() {
    for kind in WITH_PODS {
        let mut cluster = cluster(kind, json!({"replicas": 2}));
        cluster.run();
        cluster.log.clear();

        cluster.edit(kind.resource(), "web", |web| {
            web["spec"]["minReadySeconds"] = json!("soon");
            web["spec"]["parallelism"] = json!("two");
        });
        cluster.run();
        cluster.edit(kind.resource(), "web", |web| web["spec"]["replicas"] = json!(3));
        cluster.run();

        assert_eq!(cluster.log.len(), 1, "{kind:?}: {:?}", cluster.log);
        let events = cluster.events("FailedDecode");
        assert_eq!(events.len(), 1, "{kind:?}");
        assert!(
            events[0].starts_with("Cannot decode spec: invalid type"),
            "{events:?}"
        );
    }
}

#[test]
fn revisions_with_arbitrary_data_are_ignored() {
    let templates = [json!(1), json!({"metadata": {"labels": "x"}})];
    let nested = templates.map(|template| json!({"spec": {"template": template}}));
    for data in [json!("text"), json!([]), json!({"spec": 1})]
        .into_iter()
        .chain(nested)
    {
        let mut cluster = cluster(
            Kind::StatefulSet,
            json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}}),
        );
        let metadata = json!({"name": "odd", "labels": {"app": "web"}});
        cluster.create(
            Kind::ControllerRevision,
            json!({"metadata": metadata, "data": data, "revision": i64::MAX}),
        );
        cluster.edit(Kind::StatefulSet.resource(), "web", |web| {
            web["status"]["currentRevision"] = json!("odd")
        });

        cluster.deliver(usize::MAX);
        cluster.run();
        assert_eq!(cluster.list(POD)[0]["spec"]["containers"][0]["image"], "v1");
    }
}

#[test]
fn revisions_have_the_encoding_of_go_and_older_ones_are_converted_without_a_restart() {
    let revisions = Kind::ControllerRevision.resource();
    for kind in [Kind::DaemonSet, Kind::StatefulSet] {
        let mut cluster = cluster(kind, json!({}));
        cluster.run();

        let revision = cluster.list(revisions)[0].clone();
        let mut template = cluster.get(kind, "web")["spec"]["template"].clone();
        template["$patch"] = json!("replace");
        assert_eq!(revision["data"], json!({"spec": {"template": template}}));

        let name = revision["metadata"]["name"].as_str().unwrap();
        cluster.log.clear();
        cluster.edit(revisions, name, |revision| {
            revision["data"]["spec"]["template"]["spec"]["containers"] =
                json!([{"name": "c", "image": "v1"}]);
        });
        cluster.run();

        let [deletion, creation] = cluster.log.as_slice() else {
            panic!("{kind:?}: {:?}", cluster.log);
        };
        assert!(matches!(
            deletion,
            Operation::Delete { resource, key, .. } if *resource == revisions && key.name == name
        ));
        assert!(matches!(
            creation,
            Operation::Create { resource, object, .. } if *resource == revisions && meta::name(object) == name
        ));

        let converted = cluster.get(Kind::ControllerRevision, name);
        for field in ["/data", "/revision", "/metadata/labels"] {
            assert_eq!(converted.pointer(field), revision.pointer(field));
        }
    }
}

/// A kubelet rejects all pending pods at admission.
fn reject_pods(cluster: &mut Simulation) {
    for name in cluster.pod_names() {
        let pod = cluster.pod(&name);
        if pod["metadata"]["deletionTimestamp"].is_string() {
            cluster.advance_pod(&name);
        } else if pod["status"]["phase"] == "Pending" {
            cluster.edit(POD, &name, |pod| {
                pod["spec"]["nodeName"] = json!("n1");
                pod["status"] = json!({"phase": "Failed", "reason": "UnexpectedAdmissionError"});
            });
        }
    }
}

#[test]
fn pods_that_a_kubelet_rejects_are_replaced_with_backoff() {
    for kind in WITH_PODS {
        let mut cluster = cluster(kind, json!({"replicas": 2, "backoffLimit": i32::MAX}));
        for _ in 0..300 {
            cluster.settle();
            reject_pods(&mut cluster);
            cluster.advance_clock(1);
        }
        // The delays double, so five minutes allow about ten attempts.
        let created = cluster.pod_creations();
        assert!((5..=24).contains(&created), "{kind:?}: {created}");

        cluster.advance_clock(900);
        cluster.run();
        let pods = cluster.list(POD);
        let running = pods.iter().filter(|pod| pod["status"]["phase"] == "Running");
        let expected = if matches!(kind, Kind::DaemonSet | Kind::Job) {
            1
        } else {
            2
        };
        assert_eq!(running.count(), expected, "{kind:?}");
    }
}

#[test]
fn an_expired_job_that_a_finalizer_keeps_is_not_planned_in_a_loop() {
    let mut cluster = cluster(Kind::Job, json!({"ttlSecondsAfterFinished": 0}));
    cluster.edit(Kind::Job.resource(), "web", |job| {
        job["metadata"]["finalizers"] = json!(["example.com/keep"])
    });
    cluster.run();

    cluster.exit_pod(&cluster.pod_names()[0], 0);
    cluster.run();
    assert!(cluster.get(Kind::Job, "web")["metadata"]["deletionTimestamp"].is_string());
}

#[test]
fn autoscalers_that_contradict_each_other_rescale_once_in_each_interval() {
    let mut cluster = cluster(Kind::Deployment, json!({"replicas": 2}));
    for size in [1, 3] {
        let target = json!({"kind": "Deployment", "name": "web"});
        let spec = json!({"scaleTargetRef": target, "minReplicas": size, "maxReplicas": size});
        cluster.create(
            Kind::HorizontalPodAutoscaler,
            json!({"metadata": {"name": format!("to-{size}")}, "spec": spec}),
        );
    }

    for interval in 1..=3 {
        cluster.run();
        let rescales = cluster.events("SuccessfulRescale").len();
        assert!((interval..=2 * interval).contains(&rescales));
        cluster.advance_clock(15);
    }
}
