//! Machines behind a NAT of their own, which all have one address there, as with Vagrant and VirtualBox.

use std::fs;

use nix::sys::signal::Signal;
use svcnet_e2e::{until, wait_until};

use crate::hosts::connect;
use crate::hosts::host::Host;

const NAT: &str = "10.0.2.15";

/// Adds the interface with the default route.
fn add_nat(host: &Host) {
    host.ip("link add nat0 type bridge");
    host.ip("link set nat0 up");
    host.ip(&format!("address add {NAT}/24 dev nat0"));
    host.ip("route add default via 10.0.2.2");
}

#[test]
fn slow_the_second_node_with_an_address_is_not_ready_and_both_are_named() {
    let root = tempfile::tempdir().unwrap();
    let mut first = Host::new("v1", root.path());
    let mut second = Host::new("v2", root.path());
    connect(&first, &second);
    add_nat(&first);
    add_nat(&second);

    let kubeconfig = first.path("kubeconfig.yaml");
    let token = first.path("data/token");
    let server_flags = ["--kubeconfig-out", &kubeconfig, "--tls-san", "172.30.9.11"];
    let agent_flags = ["--server", "https://172.30.9.11:6443", "--token-file", &token];
    first.start_node("server", &[], &server_flags);
    until("there is a token", || fs::metadata(&token).ok());

    let node_field = |first: &Host, node: &str, what: &str| {
        let path = format!("jsonpath={{{what}}}");
        let words = ["--kubeconfig", &kubeconfig, "get", "node", node, "-o", &path];
        first.run("kubectl", &words).out
    };

    wait_until("the server's Node has registered first", || {
        node_field(&first, "v1", ".metadata.name") == "v1"
    });
    second.start_node("agent", &[], &agent_flags);

    let cause = format!("v1 and v2 have the same address, {NAT}: start each of them with a --node-ip");
    let message = ".status.conditions[?(@.type==\"PodNetworkReady\")].message";
    let ready = ".status.conditions[?(@.type==\"Ready\")].status";
    for (host, name) in [(&first, "v1"), (&second, "v2")] {
        wait_until(&format!("the Node {name} names the cause"), || {
            node_field(&first, name, message).contains(&cause)
        });
        wait_until(&format!("svcnet status on {name} names the cause"), || {
            let words = ["status", "--kubeconfig", &kubeconfig];
            host.svcnet(&words).out.contains(&cause)
        });
    }

    assert_eq!(node_field(&first, "v1", ready), "True");
    assert_eq!(node_field(&first, "v2", ready), "False");

    // With an address of its own for the server, an agent that joins finds the common network by itself.
    first.stop("server", Signal::SIGTERM);
    second.stop("agent", Signal::SIGTERM);
    fs::remove_dir_all(second.dir.join("data")).unwrap();
    first.start_node("server", &["172.30.9.11"], &server_flags);
    second.start_node("agent", &[], &agent_flags);

    wait_until("the agent has an address that the server reaches", || {
        node_field(&first, "v2", ".status.addresses[0].address") == "172.30.9.12"
    });
    wait_until("both nodes are ready", || {
        let all = ["v1", "v2"].map(|name| node_field(&first, name, ready));
        all.iter().all(|ready| ready == "True")
    });
}
