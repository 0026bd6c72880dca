//! With WireGuard, the probe of the Service `kubernetes` crosses the tunnel to a server. A failure at the
//! server's end does not make the probing node unready.

use svcnet_e2e::{Lab, until, wait_until};

use crate::wireguard::{WIREGUARD, svcnet_on};

const CHAIN: &str = "ip broken incoming";

/// Runs the commands on the server in one transaction, and returns their output.
fn nft(lab: &Lab, commands: &[&str]) -> String {
    let ran = lab.exec("n1", &["nft", &commands.join("; ")]);
    assert!(ran.ok, "{ran:?}");
    ran.out
}

/// Waits until n2 has logged `text` after the byte offset `start`, and returns that part of its log.
#[track_caller]
fn await_log(lab: &Lab, start: usize, text: &str) -> String {
    until(&format!("n2 logs {text:?}"), || {
        let log = lab.lab(&["logs"], &["n2"]).out.split_off(start);
        log.contains(text).then_some(log)
    })
}

#[test]
fn slow_a_node_stays_ready_when_pings_recover_before_the_service() {
    let lab = Lab::up(&WIREGUARD);
    wait_until("n2 is healthy", || svcnet_on(&lab, "n2", &["status"]).ok);

    let pods = lab.value("node/n2", "{.spec.podCIDR}").unwrap();
    let start = lab.lab(&["logs"], &["n2"]).out.len();
    let from_n2 = format!("add rule {CHAIN} ip saddr {pods}");

    nft(
        &lab,
        &[
            "add table ip broken",
            &format!("add chain {CHAIN} {{ type filter hook prerouting priority raw; }}"),
            &format!("{from_n2} icmp type echo-request drop"),
            &format!("{from_n2} tcp dport 6443 drop"),
        ],
    );
    await_log(&lab, start, "n1 does not answer pings from the pod network");

    // Pings pass again, but the next Service probe loses its SYN and the retransmission.
    nft(
        &lab,
        &[
            &format!("flush chain {CHAIN}"),
            &format!("{from_n2} tcp dport 6443 numgen inc mod 1000000 < 2 counter drop"),
        ],
    );
    wait_until("a Service probe is dropped", || {
        !nft(&lab, &[&format!("list chain {CHAIN}")]).contains("packets 0")
    });

    let log = await_log(&lab, start, "the pod network recovered");
    assert!(!log.contains("cannot reach Services"), "{log}");
}
