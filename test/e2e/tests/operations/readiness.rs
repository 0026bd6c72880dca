//! A node is ready when its pods' packets pass. `status`, `/readyz`, the Node and `why` name the same
//! obstacle.

use std::collections::BTreeSet;

use svcnet_e2e::{Lab, Ran, binary, svcnet, until};
use svcnet_netlink::netns::OwnedNetNs;

fn on(lab: &Lab, node: &str, arguments: &[&str]) -> Ran {
    let binary = binary().to_string_lossy().into_owned();
    lab.exec(node, &[&[binary.as_str()], arguments].concat())
}

/// Like another firewall's rules, in tables of its own.
const FORWARD: &str =
    "add table ip other; add chain ip other forward { type filter hook forward priority 0; policy drop; }";
const INPUT: &str = "add table inet wall; \
    add chain inet wall input { type filter hook input priority 10; policy accept; }; \
    add rule inet wall input ct state established,related accept; \
    add rule inet wall input iifname lo accept; \
    add rule inet wall input tcp dport { 22, 6443 } accept; \
    add rule inet wall input reject with icmpx admin-prohibited";

/// A fault on a node, and how it is reported.
struct Fault {
    node: &'static str,
    make: &'static [&'static str],
    named: &'static str,
}

const FAULTS: [Fault; 3] = [
    Fault {
        node: "n1",
        make: &["nft", FORWARD],
        named: "ip other forward: policy drop",
    },
    Fault {
        node: "n2",
        make: &["nft", INPUT],
        named: "inet wall input: ",
    },
    Fault {
        node: "n3",
        make: &[
            "sh",
            "-c",
            // The older of two such routes wins, as when the bridge existed first: the agent adds its own
            // again, behind it.
            "net=$(ip -4 -o address show svcnet0 | awk '{print $4}') && pods=${net%.*}.0/24 && \
             ip link add cni0 type bridge && ip address add $net dev cni0 && ip link set cni0 up && \
             ip route delete $pods dev svcnet0 && ip route show $pods dev cni0 | grep -q .",
        ],
        named: "ip link delete cni0",
    },
];

#[test]
fn obstacles_to_packets_are_named_until_removed() {
    let lab = Lab::up(&["--nodes", "4"]);
    lab.pod("web", "n4", "app=nginx");
    for node in ["n1", "n2", "n3"] {
        let pod = format!("visitor-{node}");
        lab.pod(&pod, node, "app=visitor");
        until(&format!("{node} finds nothing wrong"), || {
            on(&lab, node, &["status"]).ok.then_some(())
        });
    }
    for fault in &FAULTS {
        let made = lab.exec(fault.node, fault.make);
        assert!(made.ok, "{made:?}");
    }
    for Fault { node, named, .. } in &FAULTS {
        let status = until(&format!("status of {node} names {named}"), || {
            let status = on(&lab, node, &["status"]);
            status.out.contains(named).then_some(status)
        });
        assert!(!status.ok, "{status:?}");
        let ready = lab.exec(node, &["curl", "-s", "127.0.0.1:10249/readyz"]);
        assert!(
            ready.out.contains("[-]probe failed") && ready.out.contains(named),
            "{ready:?}"
        );
        // The first report may be about another node.
        until(&format!("`svcnet why` on {node} names it"), || {
            let why = on(&lab, node, &["why", &format!("visitor-{node}"), "web:80"]);
            (!why.ok && why.out.contains(named)).then_some(())
        });
        until(&format!("the Node {node} reports it"), || {
            let message = lab.value(
                &format!("node/{node}"),
                "{.status.conditions[?(@.type=='Ready')].message}",
            );
            message
                .is_some_and(|message| message.contains(named))
                .then_some(())
        });
    }
    let mut followed = BTreeSet::new();
    until("the remedies help", || {
        let statuses = FAULTS.map(|fault| (fault.node, on(&lab, fault.node, &["status"])));
        for (node, status) in &statuses {
            for remedy in remedies(&status.out) {
                if followed.insert((*node, remedy.to_string())) {
                    let ran = lab.exec(node, &["sh", "-c", remedy]);
                    assert!(ran.ok, "{remedy}: {ran:?}");
                }
            }
        }
        statuses.iter().all(|(_, status)| status.ok).then_some(())
    });
    for Fault { node, .. } in &FAULTS {
        let pod = format!("visitor-{node}");
        until(&format!("{pod} reaches the outside, and DNS over TCP"), || {
            let outside = lab.exec(&pod, &["ping", "-c1", "-W1", "172.30.0.100"]);
            let name = "kubernetes.default.svc.cluster.local";
            (outside.ok && lab.dig(&pod, &["+tcp", name]) == ["10.96.0.1"]).then_some(())
        });
    }
    // The nodes answer DNS, although the Service has no endpoints.
    let elsewhere = on(&lab, "client", &["status"]);
    assert!(elsewhere.out.contains(", 0 with a problem"), "{elsewhere:?}");
    a_host_without_svcnet_names_the_lab();
}

/// The commands that `svcnet status` suggests for this host. Below the table are those for other nodes.
fn remedies(status: &str) -> impl Iterator<Item = &str> {
    let here = status.lines().take_while(|line| !line.starts_with("NODE "));
    let named = here.filter_map(|line| line.split_once("; remedy: "));
    named.map(|(_, remedy)| remedy.split(" (to keep it").next().unwrap_or(remedy))
}

fn a_host_without_svcnet_names_the_lab() {
    let netns = OwnedNetNs::unique("svcnet-host").unwrap();
    let nowhere = ["status", "--kubeconfig", "/nonexistent"];
    let ran = netns.run(|| {
        let up = std::process::Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        assert!(up.unwrap().success());
        svcnet(&nowhere)
    });
    let said = ran.unwrap();
    let start = "svcnet: svcnet is not running on this host. There is a lab: svcnet lab exec ";
    assert!(!said.ok && said.err.starts_with(start), "{said:?}");
    assert_eq!(said.err.lines().count(), 1, "{said:?}");
}
