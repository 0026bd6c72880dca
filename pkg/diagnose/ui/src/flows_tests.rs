use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, from_value, json};
use svcnet_model::types::Pod;
use svcnet_model::wellknown::LABEL_SERVICE_NAME;
use svcnet_why::Cluster;

use super::*;

/// The endpoint of the Service `db`.
const DB: &str = "10.244.2.3:5432";

fn node(number: u8) -> Node {
    let node = json!({
        "metadata": {"name": format!("n{number}")},
        "spec": {"podCIDR": format!("10.244.{number}.0/24")},
        "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]},
    });
    from_value(node).unwrap()
}

fn pod(name: &str, replica_set: &str, node: &str, address: &str) -> Pod {
    let owner = json!({
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": replica_set,
        "uid": "",
        "controller": true,
    });
    let pod = json!({
        "metadata": {
            "namespace": "shop",
            "name": name,
            "ownerReferences": [owner],
            "labels": {"pod-template-hash": "5d"},
        },
        "spec": {"nodeName": node},
        "status": {"podIP": address},
    });
    from_value(pod).unwrap()
}

/// The Deployment `front` on n1 and n2, and the Service `db` with its pod on n2.
fn book() -> AddressBook {
    let spec = json!({
        "type": "NodePort",
        "clusterIP": "10.96.0.5",
        "clusterIPs": ["10.96.0.5"],
        "ports": [{"port": 5432, "nodePort": 30432}],
    });
    let service = json!({"metadata": {"namespace": "shop", "name": "db"}, "spec": spec});
    let slice = json!({
        "metadata": {"namespace": "shop", "labels": {LABEL_SERVICE_NAME: "db"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.244.2.3"]}],
        "ports": [{"port": 5432}],
    });

    AddressBook::of(&Cluster {
        nodes: vec![node(1), node(2)],
        pods: vec![
            pod("front-5d-a", "front-5d", "n1", "10.244.1.2"),
            pod("front-5d-b", "front-5d", "n2", "10.244.2.2"),
            pod("db-0", "db", "n2", "10.244.2.3"),
            pod("foreign", "foreign", "n2", "172.16.5.9"),
        ],
        services: vec![Arc::new(from_value(service).unwrap())],
        slices: vec![Arc::new(from_value(slice).unwrap())],
        ..Cluster::default()
    })
}

fn direct(client: &str, server: &str) -> Flow {
    Flow {
        client: Some(client.parse().unwrap()),
        frontend: None,
        server: Some(server.parse().unwrap()),
        protocol: Protocol::Tcp,
    }
}

fn through_service(client: &str) -> Flow {
    Flow {
        frontend: Some("10.96.0.5:5432".parse().unwrap()),
        ..direct(client, DB)
    }
}

fn from_outside(frontend: &str, server: &str) -> Flow {
    Flow {
        client: None,
        frontend: Some(frontend.parse().unwrap()),
        server: Some(server.parse().unwrap()),
        protocol: Protocol::Tcp,
    }
}

#[test]
fn each_connection_counts_once_for_its_workloads() {
    let book = book();
    let mut flows = Flows::new(&book);
    let open = FlowCounts {
        open: 1,
        ..FlowCounts::default()
    };

    // Through the Service, from both pods. The server's node sees the first one too.
    flows.add_flow("n1", &through_service("10.244.1.2"), open);
    flows.add_flow("n2", &direct("10.244.1.2", DB), open);
    flows.add_flow("n2", &through_service("10.244.2.2"), open);

    // Through a node port, masqueraded by n1.
    flows.add_flow("n1", &from_outside("192.0.2.1:30432", DB), open);
    flows.add_flow("n2", &direct("10.244.1.0", DB), open);

    // Directly from a deleted pod, to the internet, and to a container of another program.
    flows.add_flow("n1", &direct("10.244.1.77", DB), open);
    flows.add_flow("n2", &direct("10.244.2.3", "198.51.100.7:30432"), open);
    flows.add_flow("n1", &from_outside("192.0.2.1:8080", "172.17.0.2:80"), open);

    let rows = flows.finish().rows;
    assert_eq!(rows.len(), 4, "{rows:#?}");

    let only_db = BTreeSet::from(["shop/db".to_string()]);
    let from_front = &rows["Workload shop/front > Workload shop/db shop/db"];
    assert_eq!(from_front.counts.open, 2);
    assert_eq!(from_front.services, only_db);

    let through_node_port = &rows["External /outside > Workload shop/db shop/db"];
    assert_eq!(through_node_port.counts.open, 1);
    assert_eq!(through_node_port.services, only_db);

    let from_deleted_pod = &rows["Unknown /deleted pods > Workload shop/db "];
    assert_eq!(from_deleted_pod.counts.open, 1);
    assert_eq!(from_deleted_pod.services, only_db);

    let to_internet = &rows["Workload shop/db > External /198.51.100.7 "];
    assert_eq!(to_internet.counts.open, 1);
    assert!(to_internet.services.is_empty());
}

#[test]
fn drops_name_their_policies_and_a_port_scan_is_one_row() {
    let book = book();
    let mut flows = Flows::new(&book);

    for port in 5000..6000 {
        let dropped = DroppedFlow {
            client: [10, 244, 1, 2].into(),
            is_from_ingress: false,
            server: ([10, 244, 2, 3], port).into(),
            protocol: Protocol::Tcp,
            is_egress: false,
            age_ms: port.into(),
            policies: vec!["shop/db-only".to_string()],
        };
        flows.add_drop("n2", &dropped, &[]);
    }

    // The same attempts, as the client's node sees them.
    let attempt = direct("10.244.1.2", DB);
    let unanswered = FlowCounts {
        unanswered: 1,
        ..FlowCounts::default()
    };
    flows.add_flow("n1", &attempt, unanswered);

    let rows: Vec<Value> = flows.finish().rows.values().map(|row| json!(row)).collect();
    let [row] = &rows[..] else { panic!("{rows:?}") };
    assert_eq!(row["ports"].as_array().unwrap().len(), ITEMS_PER_ROW_MAX);
    assert_eq!(row["services"], json!(["shop/db"]));
    assert_eq!(row["example"], json!(["shop/front-5d-a", "10.244.2.3:5000"]));
    assert_eq!(
        row["denied"],
        json!({"isEgress": false, "ageSeconds": 5, "policies": ["shop/db-only"], "isolated": ["10.244.2.3"]})
    );
}

#[test]
fn the_query_covers_pods_outside_the_networks_of_their_nodes() {
    let networks = book().query().pod_networks;
    assert_eq!(
        json!(networks),
        json!(["10.244.1.0/24", "10.244.2.0/24", "172.16.5.0/24"])
    );
}
