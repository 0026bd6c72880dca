//! The text and the JSON of the findings.

use serde_json::json;

use super::world::{World, metadata};
use crate::cluster_findings::ClusterFindings;

#[test]
fn a_working_cluster_has_no_findings() {
    World::healthy().assert_findings(&[], "");
    World::healthy()
        .with_route(json!({"name": "web", "port": 80}), json!([]))
        .assert_findings(&[], "");
}

#[test]
fn text_and_json_list_the_findings_by_section() {
    let idle = json!({"metadata": metadata("default", "idle"), "spec": {"selector": {"app": "idle"}}});
    let lost = json!([{"type": "Ready", "status": "False", "reason": "Lost"}]);
    let world = World::healthy()
        .with("/services/-", idle)
        .with("/nodes/2/status/conditions", lost);
    let findings = ClusterFindings::of(&world.view());

    let reason = "has no endpoints: no pod in its namespace has the labels app=idle; run a pod with these \
                  labels, or correct spec.selector";
    let text = format!(
        "
NODE   STATE             ADDRESS       PODS
n1     Ready             172.30.0.11   10.244.1.0/24
n2     Ready             172.30.0.12   10.244.2.0/24
n3     NotReady (Lost)   172.30.0.13   10.244.3.0/24
  [NodeNotReady] n3: NotReady (Lost)

2 Services, 1 with a problem
  [ServiceNoEndpoints] default/idle {reason}
"
    );

    assert_eq!(findings.to_string(), text);

    let json = json!(findings.sections());
    assert_eq!(json["nodes"][2]["state"], "NotReady (Lost)");
    assert_eq!(
        json["services"],
        json!({"total": 2, "problems": [{"service": "default/idle", "reason": reason}]})
    );
    assert_eq!(json["loadBalancer"], json!({"notes": [], "notAnnounced": []}));
    assert_eq!(
        json!(findings.findings[1])["object"],
        json!({"kind": "Service", "name": "default/idle"})
    );
}
