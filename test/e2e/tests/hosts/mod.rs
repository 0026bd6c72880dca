//! Hosts in this test's own namespaces. Two hosts that were cluster nodes, with pods, Services, policies,
//! host ports and an announced address, are restored by `svcnet cleanup`: links, addresses, routes, rules,
//! neighbours, tables, sysctls, files. Another test changes a node's address at run time.

mod access;
mod backup;
mod backup_disks;
mod core_build;
mod guest;
mod host;
mod join_command;
mod manifests;
mod ports;
mod same_address;
mod snapshots;
mod start;
mod volumes;

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use nix::sys::signal::Signal;
use svcnet_e2e::{until, wait_until};
use svcnet_netlink::link::{Change, VethEnd};
use svcnet_netlink::netns::OwnedNetNs;
use svcnet_netlink::{Rtnl, sysctl};

use self::host::{Host, Item, ItemKind};

const SERVER: [&str; 2] = ["172.30.9.11", "fd00:172:30::911"];
const AGENT: [&str; 2] = ["172.30.9.12", "fd00:172:30::912"];

fn set_sysctls() {
    sysctl::set("net/ipv6/conf/eth0/accept_dad", "0").unwrap();
    // As a careful operator sets them: sysctls that follow forwarding must be restored, too.
    sysctl::set("net/ipv4/ip_forward", "0").unwrap();
    sysctl::set("net/ipv4/conf/all/accept_redirects", "0").unwrap();
    sysctl::set("net/ipv4/conf/all/send_redirects", "1").unwrap();
    sysctl::set("net/ipv4/conf/all/arp_ignore", "0").unwrap();
}

fn connect(a: &Host, b: &Host) {
    let local = VethEnd {
        name: "eth0",
        mac: None,
        master: None,
        netns: None,
    };
    let peer = VethEnd {
        name: "eth0",
        mac: None,
        master: None,
        netns: Some(&b.ns),
    };
    Rtnl::open_in(&a.ns).unwrap().add_veth(local, peer, None).unwrap();

    for (host, ips) in [(a, SERVER), (b, AGENT)] {
        host.ns.run(set_sysctls).unwrap();

        let mut rtnl = Rtnl::open_in(&host.ns).unwrap();
        let link = rtnl.link("eth0").unwrap().unwrap().index;
        rtnl.change_link(link, &Change::up()).unwrap();
        for (ip, prefix) in ips.into_iter().zip(["24", "64"]) {
            host.ip(&format!("address add {ip}/{prefix} dev eth0"));
        }

        // An interface that is not svcnet's.
        host.ip("link add br7 type bridge");
        host.ip("route add 198.51.100.0/24 via 172.30.9.254 dev eth0 onlink");
        assert!(host.run("nft", &["add", "table", "ip", "other"]).ok);
    }
}

const OBJECTS: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  selector: {app: web}
  ipFamilyPolicy: PreferDualStack
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {podSelector: {matchLabels: {app: web}}, ingress: [{ports: [{port: 80}]}]}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.9.240-172.30.9.250]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
"#;

/// A snapshot of a host that has settled: IPv6 addresses and carriers take a moment to appear.
fn stable_snapshot(host: &Host) -> BTreeSet<Item> {
    let mut previous = BTreeSet::new();
    wait_until("a host has settled", || {
        let now = host.snapshot();
        let is_unchanged = now == previous;
        std::thread::sleep(std::time::Duration::from_millis(300));
        previous = now;
        is_unchanged
    });
    previous
}

fn has_cni_socket(host: &Host) -> bool {
    host.dir.join("run/cni.sock").exists()
}

/// The error of a `svcnet cleanup` that must be refused.
fn cleanup_error(host: &Host) -> String {
    let refused = host.try_cleanup(false);
    assert!(!refused.ok && refused.out.is_empty(), "{refused:?}");
    refused.err
}

/// Whether `address` is the only destination of the host's VXLAN link.
fn routes_to(host: &Host, address: &str) -> bool {
    let fdb = host.run("bridge", &["fdb", "show", "dev", "svcnet.1"]).out;
    fdb.lines().count() == 1 && fdb.contains(&format!("dst {address} "))
}

fn reaches_web_pod(host: &Host, url: &str) -> bool {
    let curl = host.run("curl", &["-s", "--noproxy", "*", "--max-time", "2", url]);
    ["web1", "web2"].contains(&curl.out.trim())
}

/// Makes the hosts nodes of a cluster with some objects; returns the administrator's kubeconfig.
fn create_cluster(first: &mut Host, second: &mut Host) -> String {
    let kubeconfig = first.path("kubeconfig.yaml");
    let server_flags = [
        "--kubeconfig-out",
        &kubeconfig,
        "--service-cluster-ip-range",
        "10.96.0.0/12,fd00:10:96::/112",
        "--cluster-cidr",
        "10.244.0.0/16,fd00:10:244::/56",
    ];
    first.start_node("server", &SERVER, &server_flags);

    let token = first.path("data/token");
    until("there is a token", || fs::metadata(&token).ok());
    let agent_flags = ["--server", "https://172.30.9.11:6443", "--token-file", &token];
    second.start_node("agent", &AGENT, &agent_flags);

    let kubectl = |arguments: &[&str]| {
        first.run(
            "kubectl",
            &[&["--kubeconfig", &kubeconfig][..], arguments].concat(),
        )
    };
    wait_until("both nodes are ready", || {
        let nodes = kubectl(&["get", "nodes", "--no-headers"]);
        nodes.out.matches(" Ready").count() == 2
    });

    let manifest = first.dir.join("home/objects.yaml");
    fs::write(&manifest, OBJECTS).unwrap();
    let applied = kubectl(&["apply", "-f", &manifest.to_string_lossy()]);
    assert!(applied.ok, "{applied:?}");

    wait_until("agents accept pods", || {
        has_cni_socket(first) && has_cni_socket(second)
    });
    kubeconfig
}

#[test]
fn hosts_are_restored_after_leaving_the_cluster() {
    let root = tempfile::tempdir().unwrap();
    let mut first = Host::new("c1", root.path());
    let mut second = Host::new("c2", root.path());
    connect(&first, &second);
    let before = [stable_snapshot(&first), stable_snapshot(&second)];

    let kubeconfig = create_cluster(&mut first, &mut second);
    first.start_pod("web1", SERVER[0], &kubeconfig);
    second.start_pod("web2", AGENT[0], &kubeconfig);
    let container = OwnedNetNs::unique("cln-cont").unwrap();
    wait_until("a container with a host port is attached", || {
        second.plugin("ADD", &container).ok
    });
    check_cluster_works(&first, &second, &kubeconfig);

    for (host, before) in [&first, &second].into_iter().zip(&before) {
        let now = host.snapshot();
        let changed: Vec<ItemKind> = now.symmetric_difference(before).map(|item| item.kind).collect();
        for kind in [
            ItemKind::Link,
            ItemKind::Address,
            ItemKind::Ipv4Route,
            ItemKind::Ipv6Route,
            ItemKind::Nftables,
            ItemKind::Sysctl,
            ItemKind::File,
        ] {
            assert!(
                changed.contains(&kind),
                "{kind:?} of {}: the test sees what svcnet does",
                host.name
            );
        }
    }

    let refused = cleanup_error(&first);
    assert!(refused.contains("svcnet server (pid "), "{refused}");

    first.stop("web1", Signal::SIGTERM);
    second.stop("web2", Signal::SIGTERM);
    // One agent is killed with a container still attached; the other stops cleanly.
    second.stop("agent", Signal::SIGKILL);
    first.stop("server", Signal::SIGTERM);

    let mut process = container
        .run(|| Command::new("sleep").arg("600").spawn().unwrap())
        .unwrap();
    let refused = cleanup_error(&second);
    process.kill().unwrap();
    process.wait().unwrap();

    assert!(refused.contains("pods run here (1)"), "{refused}");

    for (host, before) in [&first, &second].into_iter().zip(&before) {
        host.cleanup(host.name == second.name);
        let after = stable_snapshot(host);
        let new: Vec<_> = after.difference(before).collect();
        let gone: Vec<_> = before.difference(&after).collect();
        assert!(
            new.is_empty() && gone.is_empty(),
            "{}: new {new:#?}\ngone {gone:#?}",
            host.name
        );
    }
}

#[test]
fn a_nodes_new_address_is_published_and_used_by_the_others() {
    let root = tempfile::tempdir().unwrap();
    let mut first = Host::new("m1", root.path());
    let mut second = Host::new("m2", root.path());
    connect(&first, &second);

    let kubeconfig = first.path("kubeconfig.yaml");
    first.start_node("server", &[], &["--kubeconfig-out", &kubeconfig]);
    let token = first.path("data/token");
    until("there is a token", || fs::metadata(&token).ok());

    // The second address is the one that the server will move to.
    let agent_flags = [
        "--server",
        "https://172.30.9.11:6443,https://172.30.9.21:6443",
        "--token-file",
        &token,
        "--iface-regex",
        "^eth",
    ];
    second.start_node("agent", &[], &agent_flags);

    wait_until("packets go to the address", || routes_to(&first, "172.30.9.12"));

    second.change_address("172.30.9.12", "172.30.9.22");
    wait_until("packets go to the other address", || {
        routes_to(&first, "172.30.9.22")
    });

    let get = |what: &[&str]| {
        let words = [&["--kubeconfig", &kubeconfig, "get", "-o"], what].concat();
        first.run("kubectl", &words).out.trim().to_string()
    };
    let node = ["jsonpath={.status.addresses[0].address}", "node", "m2"];
    assert_eq!(get(&node), "172.30.9.22");

    // The server's own state: its Node, the endpoints of the Service `kubernetes`, and the administrator's
    // kubeconfig, which is read here.
    first.change_address("172.30.9.11", "172.30.9.21");
    let endpoints = [
        "jsonpath={.endpoints[*].addresses[*]}",
        "endpointslice",
        "kubernetes",
    ];
    wait_until("the Service leads to the other address", || {
        get(&endpoints) == "172.30.9.21"
    });
    let written = fs::read_to_string(&kubeconfig).unwrap();
    assert!(written.contains("https://172.30.9.21:6443"), "{written}");
    wait_until("the other node's packets go to the other address", || {
        routes_to(&second, "172.30.9.21")
    });

    let url = format!(
        "https://{}/version",
        get(&["jsonpath={.spec.clusterIP}", "svc", "kubernetes"])
    );
    for host in [&first, &second] {
        wait_until(&format!("{url} is answered on {}", host.name), || {
            let arguments = ["-sk", "--noproxy", "*", "--max-time", "2", &url];
            host.run("curl", &arguments).out.contains("gitVersion")
        });
    }
}

/// Checks that everything works, and so that everything to clean up exists.
fn check_cluster_works(first: &Host, second: &Host, kubeconfig: &str) {
    let get = |what: &[&str]| {
        let words = [&["--kubeconfig", kubeconfig, "get"][..], what].concat();
        first.run("kubectl", &words).out.trim().to_string()
    };

    let address = until("the service has an announced address", || {
        let ip = get(&[
            "svc",
            "web",
            "-o",
            "jsonpath={.status.loadBalancer.ingress[0].ip}",
        ]);
        (!ip.is_empty()).then_some(ip)
    });

    let cluster_ip = get(&["svc", "web", "-o", "jsonpath={.spec.clusterIP}"]);
    for (host, url) in [
        (first, format!("http://{cluster_ip}/")),
        (second, format!("http://{cluster_ip}/")),
        (second, "http://172.30.9.11:30080/".to_string()),
        (second, format!("http://{address}/")),
    ] {
        wait_until(&format!("{url} is answered on {}", host.name), || {
            reaches_web_pod(host, &url)
        });
    }

    wait_until("one of them answers ARP for the address", || {
        let replies = [first, second].map(|host| {
            host.run("arping", &["-c", "1", "-w", "1", "-I", "eth0", &address])
                .ok
        });
        replies.contains(&true)
    });

    wait_until("the host port is in the kernel", || {
        let tables = second.run("nft", &["list", "ruleset"]).out;
        tables.contains("table ip svcnet-hostport") && tables.contains("table bridge svcnet-policy")
    });
}
