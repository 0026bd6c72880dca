//! Hosts where something is missing or in the way when svcnet starts.

use svcnet_e2e::{binary, wait_until};

use crate::hosts::host::Host;

fn readyz(host: &Host) -> String {
    host.run("curl", &["-s", "http://127.0.0.1:10249/readyz"]).out
}

/// Whether the route to the gateway uses `link`.
fn routes_gateway_via(host: &Host, link: &str) -> bool {
    let route = host.ip("route get 10.100.0.1");
    route.contains(&format!("dev {link} "))
}

/// The host gets its address by DHCP after svcnet has started.
#[test]
fn a_server_starts_as_soon_as_its_host_has_an_address() {
    let root = tempfile::tempdir().unwrap();
    let mut host = Host::new("late", root.path());
    let kubeconfig = host.path("kubeconfig.yaml");
    host.ip("link add eth0 type bridge");
    host.ip("link set eth0 up");

    host.start_node("server", &[], &["--kubeconfig-out", &kubeconfig]);

    wait_until("the server reports what it is waiting for", || {
        let text = readyz(&host);
        text.contains("waiting for this node's address")
    });

    host.ip("address add 192.0.2.11/24 dev eth0");
    wait_until("the server is ready", || {
        readyz(&host).contains("readyz check passed")
    });

    // A second instance reports that the first one is running.
    let directory_flags = host.directory_flags();
    let mut arguments = vec!["server"];
    arguments.extend(directory_flags.iter().map(String::as_str));
    let second = host.svcnet(&arguments);
    assert!(
        !second.ok
            && second
                .err
                .contains("svcnet is already running on this host (pid "),
        "{second:?}"
    );
}

/// The default ranges contain the gateway of many networks in 10.0.0.0/8.
#[test]
fn a_range_that_holds_the_gateway_is_refused_before_anything_is_set_up() {
    let root = tempfile::tempdir().unwrap();
    let host = Host::new("ten", root.path());
    host.ip("link add eth0 type bridge");
    host.ip("link set eth0 up");
    host.ip("address add 10.20.0.5/8 dev eth0");
    host.ip("route add default via 10.100.0.1");

    let kubeconfig = host.path("kubeconfig.yaml");
    let mut arguments = vec![
        "10".to_string(),
        binary().to_string_lossy().into_owned(),
        "server".to_string(),
    ];
    arguments.extend(host.directory_flags());
    arguments.extend(["--kubeconfig-out".to_string(), kubeconfig]);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    let refused = host.run("timeout", &arguments);
    for part in [
        "--service-cluster-ip-range: 10.96.0.0/12 contains 10.100.0.1, this host's gateway on eth0",
        "Free on this host: --service-cluster-ip-range 172.21.0.0/16",
    ] {
        assert!(
            !refused.ok && refused.err.contains(part),
            "{part:?} is not in {refused:?}"
        );
    }
    assert!(!host.dir.join("data").exists());
}

/// DHCP may bring the gateway long after the address.
#[test]
fn a_gateway_in_the_service_range_stays_reachable() {
    let root = tempfile::tempdir().unwrap();
    let mut host = Host::new("router", root.path());
    let kubeconfig = host.path("kubeconfig.yaml");
    host.ip("link add eth0 type bridge");
    host.ip("link set eth0 up");
    host.ip("address add 10.20.0.5/8 dev eth0");

    host.start_node("server", &[], &["--kubeconfig-out", &kubeconfig]);

    wait_until("the overlay routes the Service range", || {
        routes_gateway_via(&host, "svcnet0")
    });

    host.ip("route add default via 10.100.0.1 dev eth0 onlink");
    wait_until("the host reaches its gateway", || {
        routes_gateway_via(&host, "eth0")
    });
    wait_until("the log says why the server has ended", || {
        let log = std::fs::read_to_string(host.dir.join("server.log")).unwrap();
        log.contains("10.96.0.0/12 contains 10.100.0.1, this host's gateway on eth0")
    });
    wait_until("no rules drop packets to the gateway", || {
        let rules = host.run("nft", &["list", "table", "ip", "svcnet"]);
        !rules.ok
    });
}

/// As in an unprivileged LXC container, where recent kernels refuse some rules.
#[test]
fn the_required_rules_load_in_a_user_namespace() {
    let output = std::process::Command::new("unshare")
        .args(["--map-root-user", "--net"])
        .arg(svcnet_e2e::binary())
        .args(["check", "--cluster-cidr=10.244.0.0/16,fd00:10:244::/56"])
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout);
    let findings: Vec<&str> = text
        .lines()
        .filter(|line| line.contains("nftables rules  "))
        .collect();
    assert!(!findings.is_empty(), "{output:?}");
    assert!(!findings.iter().any(|line| line.starts_with("MISSING")), "{text}");
}
