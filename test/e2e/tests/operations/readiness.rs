//! A node is ready when its pods' packets pass. `status`, `/readyz`, the Node and `why` name the same
//! obstacle.

use std::collections::BTreeSet;

use svcnet_e2e::{CommandOutput, Lab, binary, svcnet, until, wait_until};
use svcnet_netlink::netns::OwnedNetNs;

fn svcnet_on(lab: &Lab, node: &str, arguments: &[&str]) -> CommandOutput {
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
    command: &'static [&'static str],
    expected: &'static str,
}

const FAULTS: [Fault; 3] = [
    Fault {
        node: "n1",
        command: &["nft", FORWARD],
        expected: "ip other forward: policy drop",
    },
    Fault {
        node: "n2",
        command: &["nft", INPUT],
        expected: "inet wall input: ",
    },
    Fault {
        node: "n3",
        command: &[
            "sh",
            "-c",
            // The older of two such routes wins, as when the bridge existed first: the agent adds its own
            // again, behind it.
            "net=$(ip -4 -o address show svcnet0 | awk '{print $4}') && pods=${net%.*}.0/24 && \
             ip link add cni0 type bridge && ip address add $net dev cni0 && ip link set cni0 up && \
             ip route delete $pods dev svcnet0 && ip route show $pods dev cni0 | grep -q .",
        ],
        expected: "ip link delete cni0",
    },
];

#[test]
fn slow_obstacles_to_packets_are_named_until_removed() {
    let lab = Lab::up(&["--nodes", "4"]);
    lab.pod("web", "n4", "app=nginx");

    for node in ["n1", "n2", "n3"] {
        let pod = format!("visitor-{node}");
        lab.pod(&pod, node, "app=visitor");
        wait_until(&format!("{node} finds nothing wrong"), || {
            svcnet_on(&lab, node, &["status"]).ok
        });
    }

    for fault in &FAULTS {
        let output = lab.exec(fault.node, fault.command);
        assert!(output.ok, "{output:?}");
    }

    for Fault { node, expected, .. } in &FAULTS {
        let status = until(&format!("status of {node} names {expected}"), || {
            let status = svcnet_on(&lab, node, &["status"]);
            status.out.contains(expected).then_some(status)
        });
        assert!(!status.ok, "{status:?}");

        let ready = lab.exec(node, &["curl", "-s", "127.0.0.1:10249/readyz"]);
        assert!(
            ready.out.contains("[-]probe failed") && ready.out.contains(expected),
            "{ready:?}"
        );

        // The first report may be about another node.
        wait_until(&format!("`svcnet why` on {node} names it"), || {
            let why = svcnet_on(&lab, node, &["why", &format!("visitor-{node}"), "web:80"]);
            !why.ok && why.out.contains(expected)
        });

        wait_until(&format!("the Node {node} reports it"), || {
            let message = lab.value(
                &format!("node/{node}"),
                "{.status.conditions[?(@.type=='Ready')].message}",
            );
            message.is_some_and(|message| message.contains(expected))
        });
    }

    let mut applied_remedies = BTreeSet::new();
    wait_until("the remedies help", || {
        let statuses = FAULTS.map(|fault| (fault.node, svcnet_on(&lab, fault.node, &["status"])));
        for (node, status) in &statuses {
            for remedy in remedies(&status.out) {
                if applied_remedies.insert((*node, remedy.to_string())) {
                    let ran = lab.exec(node, &["sh", "-c", remedy]);
                    assert!(ran.ok, "{remedy}: {ran:?}");
                }
            }
        }
        statuses.iter().all(|(_, status)| status.ok)
    });

    for Fault { node, .. } in &FAULTS {
        let pod = format!("visitor-{node}");
        wait_until(&format!("{pod} reaches the outside, and DNS over TCP"), || {
            let outside = lab.exec(&pod, &["ping", "-c1", "-W1", "172.30.0.100"]);
            let name = "kubernetes.default.svc.cluster.local";
            outside.ok && lab.dig(&pod, &["+tcp", name]) == ["10.96.0.1"]
        });
    }

    // The nodes answer DNS, although the Service has no endpoints.
    let elsewhere = svcnet_on(&lab, "client", &["status"]);
    assert!(elsewhere.out.contains(", 0 with a problem"), "{elsewhere:?}");

    a_host_without_svcnet_names_the_lab();
}

/// The commands that `svcnet status` suggests for this host. Below the table are those for other nodes.
fn remedies(status: &str) -> impl Iterator<Item = &str> {
    let local_lines = status.lines().take_while(|line| !line.starts_with("NODE "));
    let remedies = local_lines.filter_map(|line| line.split_once("; remedy: "));
    remedies.map(|(_, remedy)| remedy.split(" (to keep it").next().unwrap_or(remedy))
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

    let result = ran.unwrap();
    let start = "svcnet: svcnet is not running on this host. There is a lab: svcnet lab exec ";
    assert!(!result.ok && result.err.starts_with(start), "{result:?}");
    assert_eq!(result.err.lines().count(), 1, "{result:?}");
}
