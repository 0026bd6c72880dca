//! Scenarios 15 to 18: LoadBalancer addresses on layer 2.

use std::time::Instant;

use serde::Deserialize;
use svcnet_e2e::{CommandOutput, Lab, binary, until, wait_until};

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec: {type: LoadBalancer, selector: {app: nginx}, ports: [{port: 80}]}
";

const POOL: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.0.240-172.30.0.250]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
";

const CONFIG_MAP: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: config, namespace: metallb-system}
data:
  config: |
    address-pools:
    - name: old
      protocol: layer2
      addresses: [172.30.0.230-172.30.0.235]
";

fn external_ip(lab: &Lab) -> String {
    until("the Service has an external address", || {
        lab.value("svc/nginx", "{.status.loadBalancer.ingress[0].ip}")
    })
}

/// The MAC addresses that answer one ARP request from the client.
fn arp_responders(lab: &Lab, ip: &str) -> Vec<String> {
    let output = lab.exec("client", &["arping", "-c", "3", "-w", "3", "-I", "eth0", ip]);
    let mut arp_responders: Vec<String> = output
        .out
        .lines()
        .filter_map(|line| {
            line.split_whitespace()
                .find(|word| word.matches(':').count() == 5)
        })
        .map(str::to_string)
        .collect();
    arp_responders.sort();
    arp_responders.dedup();
    arp_responders
}

/// The node whose link has this MAC address.
fn node_of(lab: &Lab, mac: &str) -> String {
    let node = ["n1", "n2", "n3"]
        .into_iter()
        .find(|node| lab.exec(node, &["ip", "link"]).out.contains(mac));
    node.unwrap_or_else(|| panic!("no node has {mac}")).to_string()
}

/// The nodes that report that they announce the Service.
fn announcers(lab: &Lab) -> Vec<String> {
    let output = lab.kubectl(&[
        "get",
        "servicel2statuses",
        "-n",
        "metallb-system",
        "-l",
        "metallb.io/service-name=nginx",
        "-o",
        "jsonpath={.items[*].status.node}",
    ]);
    output.out.split_whitespace().map(str::to_string).collect()
}

fn lab_with_pool() -> Lab {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(SERVICE);
    lab.apply(POOL);
    lab
}

/// Scenarios 15 and 16.
#[test]
fn an_address_from_the_pool_is_answered_by_one_node() {
    let lab = Lab::up(&[]);
    lab.web();
    lab.apply(SERVICE);
    let pending = lab.kubectl(&["get", "svc", "nginx"]);
    assert!(pending.text().contains("<pending>"), "{pending:?}");

    lab.apply(POOL);
    let ip = external_ip(&lab);
    assert!(ip.starts_with("172.30.0.24"), "{ip}");
    lab.reaches("client", &format!("http://{ip}/"), &["web1", "web2"]);

    let found = arp_responders(&lab, &ip);
    assert_eq!(found.len(), 1, "exactly one node answers");
    let owner = node_of(&lab, &found[0]);
    wait_until("the answering node reports that it announces", || {
        announcers(&lab) == [owner.as_str()]
    });
    lab.reaches("n1", &format!("http://{ip}/"), &["web1", "web2"]);
    lab.reaches("web1", &format!("http://{ip}/"), &["web1", "web2"]);

    let events = lab.kubectl(&["describe", "svc", "nginx"]);
    assert!(events.text().contains("Assigned IP"), "{events:?}");

    // The node still answers for the address, but does not reach the endpoints on other nodes.
    let firewall = "table inet e2e { chain in { type filter hook input priority 0; udp dport 8472 drop; }; }";
    assert!(lab.exec(&owner, &["nft", firewall]).ok);
    wait_until("a node that is cut off leaves the address to another one", || {
        let now = arp_responders(&lab, &ip);
        now.len() == 1 && now != found
    });

    assert!(lab.exec(&owner, &["nft", "delete table inet e2e"]).ok);
    lab.reaches("client", &format!("http://{ip}/"), &["web1", "web2"]);

    assert!(lab.kubectl(&["delete", "svc", "nginx"]).ok);
    wait_until("no node answers for a released address", || {
        arp_responders(&lab, &ip).is_empty()
    });
    wait_until("no node reports that it announces", || {
        announcers(&lab).is_empty()
    });
}

/// Scenario 17, with the agent killed.
#[test]
fn another_node_takes_over_when_the_owner_dies() {
    let lab = lab_with_pool();
    let ip = external_ip(&lab);
    let url = format!("http://{ip}/");
    lab.reaches("client", &url, &["web1", "web2"]);
    let mac = until("one node answers", || arp_responders(&lab, &ip).pop());
    let owner = node_of(&lab, &mac);

    // The Service keeps an endpoint: the owner's pods die with it, those on other nodes do not.
    assert!(lab.lab(&["node", "stop"], &[&owner, "--signal", "KILL"]).ok);
    assert!(lab.lab(&["node", "cut"], &[&owner]).ok);
    let died = Instant::now();

    wait_until("the client is answered again", || {
        let response = lab.exec(
            "client",
            &["curl", "-sS", "--max-time", "0.3", "--noproxy", "*", &url],
        );
        response.ok
    });
    eprintln!("answered again {:?} after the owner's death", died.elapsed());

    let mac = until("another node answers", || {
        arp_responders(&lab, &ip).into_iter().find(|other| *other != mac)
    });
    let successor = node_of(&lab, &mac);
    assert_ne!(successor, owner);
    if owner != "n1" {
        wait_until("the dead node is no longer reported as announcing", || {
            announcers(&lab) == [successor.as_str()]
        });
    }

    assert!(lab.lab(&["node", "heal"], &[&owner]).ok);
    assert!(lab.lab(&["node", "start"], &[&owner]).ok);
    wait_until("one node answers after the return", || {
        arp_responders(&lab, &ip).len() == 1
    });
    lab.reaches("client", &url, &["web1", "web2"]);
}

/// Scenario 18.
#[test]
fn slow_the_older_config_map_is_understood() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    lab.apply(SERVICE);
    lab.apply(CONFIG_MAP);

    let ip = external_ip(&lab);
    assert!(ip.starts_with("172.30.0.23"), "{ip}");
    let url = format!("http://{ip}/");
    lab.reaches("client", &url, &["web1"]);
    assert_eq!(arp_responders(&lab, &ip).len(), 1);

    // One space too many: the ConfigMap itself shows the error, and Services keep their addresses.
    lab.apply(&CONFIG_MAP.replace("      protocol", "       protocol"));
    wait_until("the ConfigMap reports its error", || {
        let described = lab.kubectl(&["-n", "metallb-system", "describe", "configmap", "config"]);
        described.out.contains("InvalidConfig")
    });
    lab.reaches("client", &url, &["web1"]);
}

const SELECTIVE_ADVERTISEMENT: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [172.30.0.240-172.30.0.250]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: first, namespace: metallb-system}
spec:
  serviceSelectors: [{matchLabels: {exposure: public}}]
  preferredNodeSelectors: [{weight: 100, preference: {matchLabels: {role: edge}}}]
";

fn svcnet_on_n1(lab: &Lab, arguments: &[&str]) -> CommandOutput {
    let binary = binary().to_string_lossy().into_owned();
    lab.exec("n1", &[&[binary.as_str()], arguments].concat())
}

fn pool(name: &str, namespace: &str, range: &str) -> String {
    format!(
        "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\n\
         metadata: {{name: {name}, namespace: {namespace}}}\n\
         spec: {{addresses: [{range}]}}\n"
    )
}

/// A Service is announced only if an advertisement selects it, and from the preferred node.
#[test]
fn slow_services_are_announced_by_choice() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");
    lab.apply(SERVICE);
    lab.apply(SELECTIVE_ADVERTISEMENT);

    let ip = external_ip(&lab);
    let url = format!("http://{ip}/");
    let why = format!("{ip}): the serviceSelectors of its pool's advertisements do not select the Service");
    wait_until("the status explains why the Service is not announced", || {
        let status = svcnet_on_n1(&lab, &["status"]);
        status.out.contains(&why)
    });
    assert!(
        arp_responders(&lab, &ip).is_empty(),
        "no node answers for a private Service"
    );
    let response = lab.curl("client", &url);
    assert!(
        response.is_unreachable(),
        "a private Service is reached: {response:?}"
    );

    let output = svcnet_on_n1(&lab, &["why", "172.30.0.9", "nginx:80"]);
    assert!(output.out.contains("the serviceSelectors of"), "{output:?}");

    assert!(lab.kubectl(&["label", "svc", "nginx", "exposure=public"]).ok);
    lab.reaches("client", &url, &["web1"]);

    for (preferred, other) in [("n1", "n2"), ("n2", "n1")] {
        assert!(lab.kubectl(&["label", "node", other, "role-"]).ok);
        assert!(lab.kubectl(&["label", "node", preferred, "role=edge"]).ok);
        wait_until("only the preferred node answers", || {
            let found = arp_responders(&lab, &ip);
            found.len() == 1 && node_of(&lab, &found[0]) == preferred
        });
    }
    lab.reaches("client", &url, &["web1"]);
}

#[track_caller]
fn assert_pool_is_rejected(lab: &Lab, range: &str, message: &str) {
    let applied = lab.try_apply(&pool("second", "metallb-system", range));
    assert!(!applied.ok && applied.err.contains(message), "{applied:?}");
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
struct PoolUsage {
    #[serde(rename = "assignedIPv4")]
    assigned: u64,
    #[serde(rename = "availableIPv4")]
    available: u64,
}

/// The status of a pool, once it has one.
fn pool_usage(lab: &Lab, pool: &str) -> Option<PoolUsage> {
    let output = lab.kubectl(&[
        "-n",
        "metallb-system",
        "get",
        "ipaddresspool",
        pool,
        "-o",
        "jsonpath={.status}",
    ]);
    serde_json::from_str(&output.out).ok()
}

/// Invalid pools are rejected and do not affect the others.
#[test]
fn invalid_pools_are_refused() {
    let lab = Lab::up(&["--nodes", "2"]);
    lab.pod("web1", "n2", "app=nginx");

    assert_pool_is_rejected(
        &lab,
        "172.30.0.11-172.30.0.20",
        "contains nodeIp \"172.30.0.11\" of node \"n1\"",
    );

    let elsewhere = lab.try_apply(&pool("lan", "default", "172.30.0.200/30"));
    assert!(
        elsewhere.ok && elsewhere.err.contains("metallb-system"),
        "{elsewhere:?}"
    );

    lab.apply(SERVICE);
    wait_until("status reports the pool's wrong namespace", || {
        let status = svcnet_on_n1(&lab, &["status"]);
        let why =
            "default/nginx has no LoadBalancer address: no pool can be used: IPAddressPool default/lan: ";
        status.out.contains(why)
    });

    lab.apply(POOL);
    assert_pool_is_rejected(&lab, "172.30.0.250-172.30.0.253", "of pool \"first\"");
    let ip = external_ip(&lab);
    assert!(ip.starts_with("172.30.0.24"), "{ip}");
    lab.reaches("client", &format!("http://{ip}/"), &["web1"]);

    wait_until("the pool reports what is in use", || {
        let expected = PoolUsage {
            assigned: 1,
            available: 10,
        };
        pool_usage(&lab, "first") == Some(expected)
    });
    let from = "{.metadata.annotations.metallb\\.io/ip-allocated-from-pool}";
    assert_eq!(lab.value("svc/nginx", from).as_deref(), Some("first"));

    let metrics = lab.curl("n1", "http://127.0.0.1:10249/metrics");
    for line in [
        "metallb_allocator_addresses_in_use_total{pool=\"first\"} 1",
        "metallb_allocator_addresses_total{pool=\"first\"} 11",
    ] {
        assert!(metrics.out.lines().any(|metric| metric == line), "{line}");
    }
}
