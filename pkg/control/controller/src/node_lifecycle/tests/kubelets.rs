//! Nodes whose conditions belong to a kubelet.

use super::*;

const EXPIRED: [&str; 1] = ["mark node n1 unknown (LeaseExpired)"];

fn fixture_with_kubelet() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.kubelet_version = "v1.36.0";
    fixture.lease_seconds = 40;
    fixture.node("True", "KubeletReady");
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_renewal_revives_neither_the_node_nor_its_pods() {
    let mut fixture = fixture_with_kubelet();
    fixture.pod("a", "True", "");
    fixture.lease(1);
    assert!(fixture.plans_after(50).await.is_empty());
    assert_eq!(fixture.plans_after(1).await, EXPIRED);

    fixture.node("Unknown", "NodeStatusUnknown");
    assert_eq!(fixture.plans_after(1).await, ["mark pod ns/a not ready"]);

    // Earlier releases gave this reason to all pods.
    fixture.pod("a", "False", "NodeNotReady");
    fixture.lease(2);
    assert!(fixture.plans_after(5).await.is_empty());
    for status in ["False", "True"] {
        fixture.node(status, "");
        assert!(fixture.plans_after(5).await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_the_kubelet_does_not_run_is_restored() {
    let mut fixture = fixture_with_kubelet();
    fixture.node("Unknown", "NodeStatusUnknown");
    let annotations = json!({"svcnet.io/not-for-kubelets": "true"});
    fixture.annotated_pod("ingress", "False", "NodeNotReady", annotations);
    fixture.lease(1);
    assert!(fixture.plans_after(5).await.is_empty());

    fixture.node("False", "KubeletNotReady");
    assert_eq!(fixture.plans_after(1).await, ["mark pod ns/ingress ready again"]);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_reported_before_its_node_is_ready_only_while_the_kubelet_lives() {
    let mut fixture = fixture_with_kubelet();
    fixture.node("Unknown", "NodeStatusUnknown");
    fixture.lease(1);
    fixture.pod("a", "True", "");
    assert!(fixture.plans_after(50).await.is_empty());
    assert_eq!(fixture.plans_after(1).await, ["mark pod ns/a not ready"]);
}

#[tokio::test(start_paused = true)]
async fn status_updates_are_heartbeats_whatever_the_clock_of_the_node_says() {
    let mut fixture = fixture_with_kubelet();
    fixture.lease(1);
    for second in [1000, 2_000_000_000, 5] {
        fixture.heartbeat_second = second;
        fixture.node("True", "KubeletReady");
        assert!(fixture.plans_after(45).await.is_empty());
    }

    // Another client's write is none.
    fixture.node("True", "KubeletReady");
    assert_eq!(fixture.plans_after(6).await, EXPIRED);
}

#[tokio::test(start_paused = true)]
async fn the_timeout_without_a_lease_depends_on_the_reporter() {
    for (version, seconds) in [("v1.36.0+svcnet.lab", 20), ("v1.36.0", 50), ("", 60)] {
        let mut fixture = Fixture::new();
        fixture.kubelet_version = version;
        fixture.node("True", "KubeletReady");
        assert!(fixture.plans_after(seconds).await.is_empty(), "{version}");
        assert_eq!(
            fixture.plans_after(1).await,
            ["mark node n1 unknown (NeverRenewed)"]
        );
    }
}
