//! The Pod objects that the daemon updates, creates and deletes.

use serde_json::json;
use svcnet_poll::wait_until;

use crate::daemon::add;
use crate::node::{Container, FakeApi, Node};

#[test]
fn no_pod_object_is_created_on_a_node_with_a_kubelet() {
    let api = FakeApi::default();
    let node = Node::start_with_kubelet(api.clone());
    api.put_pod("shop", "known", json!({ "metadata": { "uid": "known" } }));

    add(&node, &Container::new("unknown"));
    add(&node, &Container::new("known"));

    wait_until("the API has both addresses", || {
        api.pod("shop", "known")
            .is_some_and(|pod| pod["status"]["podIP"] == "10.244.1.3")
    });
    assert_eq!(api.pod("shop", "unknown"), None);
}

#[test]
fn the_pod_of_a_container_that_a_power_cut_terminated_is_deleted() {
    let api = FakeApi::default();
    let mut node = Node::start(api.clone());
    let container = Container::new("lost");
    add(&node, &container);
    wait_until("the Pod exists", || api.pod("shop", "lost").is_some());

    node.stop();
    assert!(container.run("ip link delete eth0").success);
    drop(container);
    node.restart();

    wait_until("the Pod is deleted", || api.pod("shop", "lost").is_none());
}

#[test]
fn pods_are_registered_once_the_api_is_back_and_created_objects_are_deleted() {
    let api = FakeApi::default();
    api.set_unavailable(true);
    let node = Node::start(api.clone());
    let known = Container::new("web-1");
    let unknown = Container::new("web-2");
    api.put_pod(
        "shop",
        "web-1",
        json!({ "metadata": { "labels": { "app": "web" } } }),
    );

    add(&node, &known);
    add(&node, &unknown);

    api.set_unavailable(false);
    wait_until("both are registered", || {
        api.pod("shop", "web-2")
            .is_some_and(|p| !p["status"]["podIP"].is_null())
    });
    wait_until("both are registered", || {
        !api.pod("shop", "web-1").unwrap()["status"]["podIP"].is_null()
    });
    let status = &api.pod("shop", "web-1").unwrap()["status"];
    assert_eq!(
        status,
        &json!({
            "podIP": "10.244.1.2",
            "podIPs": [{"ip": "10.244.1.2"}],
            "hostIP": "172.30.0.11",
            "hostIPs": [{"ip": "172.30.0.11"}],
        }),
        "a pod of another client gets nothing else"
    );

    let created = api.pod("shop", "web-2").unwrap();
    assert_eq!(created["spec"]["nodeName"], "n1");
    assert_eq!(created["status"]["phase"], "Running");

    for container in [&known, &unknown] {
        node.plugin("DEL", container, &node.config("1.0.0")).unwrap();
    }
    wait_until("the created object is deleted", || {
        api.pod("shop", "web-2").is_none()
    });
    assert!(api.pod("shop", "web-1").is_some());
}
