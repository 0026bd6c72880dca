//! What the controllers reset or delete after a timeout.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_disruption_target_is_reset_and_other_conditions_stay() {
    let cluster = Cluster::start().await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    cluster.create("", "Pod", pod).await;

    let mut status = ready();
    status["conditions"].as_array_mut().unwrap().push(json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "EvictionByEvictionAPI",
        "lastTransitionTime": "2020-01-01T00:00:00Z",
    }));
    let condition = async |type_: &str, status: &str| {
        let pod = cluster.get("", "Pod", "p").await;
        let mut conditions = pod["status"]["conditions"].as_array()?.iter();
        conditions
            .find(|found| found["type"] == type_ && found["status"] == status)
            .cloned()
    };

    let reset = cluster
        .wait_for("the reset", &status, async || {
            condition("DisruptionTarget", "False").await
        })
        .await;
    assert!(reset["reason"].is_null(), "{reset}");
    assert!(condition("Ready", "True").await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_job_is_deleted_after_its_pods() {
    let cluster = Cluster::start().await;
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let job =
        json!({"metadata": {"name": "job"}, "spec": {"ttlSecondsAfterFinished": 0, "template": template}});
    cluster.create("batch", "Job", job).await;

    let is_deleted = async || cluster.list("batch", "Job").await.is_empty().then_some(());
    cluster
        .wait_for("the deletion", &json!({"phase": "Succeeded"}), is_deleted)
        .await;
    assert!(cluster.list("", "Pod").await.is_empty());
}
