//! Broken paths between nodes, and agents that do not respond.

use serde_json::{Value, json};
use svcnet_agent_api::QueryError;
use svcnet_model::wellknown::CONDITION_POD_NETWORK;

use super::world::World;
use crate::catalogue::FindingId::*;
use crate::host_inspection::Certainty;

/// No pings pass between n2 and the other nodes.
fn with_n2_isolated() -> World {
    World::healthy()
        .with_failed_pings("n1", &["n2"])
        .with_failed_pings("n3", &["n2"])
        .with_failed_pings("n2", &["n1", "n3"])
}

fn no_agent(node: &str) -> QueryError {
    QueryError::NoAgent {
        node: node.to_string(),
    }
}

fn rejected_query(node: &str) -> QueryError {
    QueryError::Failed {
        node: node.to_string(),
        why: "the API server rejected it".to_string(),
    }
}

fn obstacle(certainty: Certainty) -> Value {
    json!([{
        "kind": "Rule",
        "certainty": certainty,
        "cause": "the rule diverts traffic of",
        "addresses": ["172.30.0.11"],
        "command": "ip rule del pref 7",
    }])
}

#[test]
fn a_broken_path_is_attributed_to_one_node() {
    let found = with_n2_isolated().assert_findings(
        &[NodePathBroken],
        "n2: pings between its pod network and that of n1, n3 are dropped",
    );
    assert!(!found[0].text.contains("svcnet status"));

    let text = "n2: the rule diverts traffic of 172.30.0.11 (on n1); remedy: ip rule del pref 7";
    with_n2_isolated()
        .with("/n2/host/obstacles", obstacle(Certainty::Suspected))
        .assert_findings(&[RoutingRuleConflict], text);
    World::healthy()
        .with("/n2/host/obstacles", obstacle(Certainty::Suspected))
        .assert_findings(&[], "");
    World::healthy()
        .with("/n2/host/obstacles", obstacle(Certainty::Certain))
        .assert_findings(&[RoutingRuleConflict], text);
}

#[test]
fn a_wrong_neighbour_entry_on_a_server_explains_a_silent_agent() {
    let command = "ip neigh del 172.30.0.13 dev eth0";
    let obstacles = json!([{
        "kind": "Neighbour",
        "certainty": "Certain",
        "cause": "the entry drops traffic to",
        "addresses": ["172.30.0.13"],
        "command": command,
    }]);
    let world = World::healthy()
        .with("/n1/host/obstacles", obstacles)
        .with_query_error("n3", no_agent("n3"))
        .with_failed_pings("n1", &["n3"]);
    world.assert_findings(&[NeighbourWrong, AgentDown], "n1: ");

    let found = world
        .with(
            "/nodes/0/metadata/annotations",
            json!({"svcnet.io/roles": "server,announcer"}),
        )
        .assert_findings(
            &[NeighbourWrong],
            "n1: the entry drops traffic to 172.30.0.13 (on n3)",
        );
    assert_eq!(found[0].command.as_deref(), Some(command));
}

fn with_forbidden_agent() -> World {
    World::healthy().with_query_error("n3", QueryError::Forbidden)
}

#[test]
fn a_silent_agent_is_an_error_and_a_forbidden_one_is_unchecked() {
    World::healthy()
        .with_query_error("n3", no_agent("n3"))
        .with_failed_pings("n1", &["n3"])
        .assert_findings(&[AgentDown], "n3");

    with_forbidden_agent().assert_findings(&[AgentUnchecked], "n3 not inspected");

    let condition = json!({"type": CONDITION_POD_NETWORK, "status": "False", "message": "no packets pass"});
    with_forbidden_agent()
        .with("/nodes/2/status/conditions/-", condition)
        .assert_findings(&[PodNetworkNotReady, AgentUnchecked], "n3: no packets pass");
}

#[test]
fn agents_behind_a_broken_webhook_are_unknown() {
    let rule = json!({"apiGroups": ["*"], "operations": ["*"], "resources": ["*/*"]});
    let webhook =
        json!({"name": "check.test", "rules": [rule], "clientConfig": {"url": "https://check.test"}});
    let world = World::healthy()
        .with("/configuration", json!({"webhooks": [webhook]}))
        .with_query_error("n2", rejected_query("n2"))
        .with_query_error("n3", rejected_query("n3"));

    let found = world.assert_findings(&[AgentUnchecked], "2 nodes not inspected: the state is unknown");
    assert!(
        found[0].text.ends_with("pass the webhook check.test"),
        "{found:?}"
    );
}

#[test]
fn a_full_conntrack_table_explains_an_agent_that_cannot_be_queried() {
    let timeout = QueryError::Silent {
        node: "n3".into(),
        why: "timed out".into(),
    };
    let message = "the connection tracking table is full: probes fail";
    let condition = json!({"type": "PodNetworkReady", "status": "False", "message": message});
    let found = World::healthy()
        .with_query_error("n3", timeout)
        .with("/nodes/2/status/conditions/-", condition)
        .assert_findings(
            &[ConntrackFull, PodNetworkNotReady, AgentDown],
            "nf_conntrack_max",
        );
    assert!(found[1..].iter().all(|finding| finding.caused_by.is_some()));
}

#[test]
fn an_overlapping_network_is_reported_unless_its_route_may_lead_to_the_cluster() {
    let with_route = |network: &str, is_connected: bool| {
        let overlap = json!({"network": network, "link": "tun0", "range": "10.244.0.0/16", "isConnected": is_connected});
        World::healthy().with("/n2/host/overlaps", json!([overlap]))
    };
    with_route("10.244.9.0/24", false)
        .assert_findings(&[RangeOverlap], "n2: the network 10.244.9.0/24 on tun0");
    with_route("10.0.0.0/8", true).assert_findings(&[RangeOverlap], "10.0.0.0/8");
    for network in ["10.0.0.0/8", "10.244.0.0/16", "10.244.3.0/24"] {
        with_route(network, false).assert_findings(&[], "");
    }
}

#[test]
fn the_report_of_the_local_agent_replaces_the_earlier_state_of_its_roles() {
    let role =
        |state: &str| json!({"ready": true, "facts": {"feature": {"states": [state], "problems": []}}});
    let mut view = World::healthy().with("/n1/roles/a", role("new")).view();

    let local = json!({"a": role("old"), "b": role("only local")});
    view.add_local_roles(&serde_json::from_value(local).unwrap(), Some("n1"));

    let states: Vec<_> = view.features.iter().flat_map(|feature| &feature.states).collect();
    assert_eq!(states, ["new", "only local"]);
}
