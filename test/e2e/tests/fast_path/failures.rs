//! Failures of the agent and limits of the cache cost only speed.

use std::net::Shutdown;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use socket2::Type;
use svcnet_e2e::{Lab, wait_until};
use svcnet_netlink::conntrack::{Tuple, offload};
use svcnet_netlink::ip_protocol::TCP;
use svcnet_netlink::nft::Socket;
use svcnet_netlink::sysctl;

use crate::fast_path::cluster::{Cluster, has_tcx, restart};
use crate::fast_path::traffic::{self, Client};

/// The conntrack entry of a connection on n1.
fn entry(cluster: &Cluster, port: u16) -> String {
    cluster.shell(
        "n1",
        &format!("conntrack -L -p tcp --orig-port-src {port} 2>/dev/null"),
    )
}

/// The seconds until a conntrack entry expires. `None` if there is no entry.
fn remaining_seconds(entry: &str) -> Option<u32> {
    let seconds = entry.split_whitespace().nth(2)?;
    Some(seconds.parse().unwrap())
}

fn set_timeouts(cluster: &Cluster, seconds: &str) {
    for node in ["n1", "n2"] {
        for name in ["tcp_timeout_established", "udp_timeout", "udp_timeout_stream"] {
            let name = format!("net/netfilter/nf_conntrack_{name}");
            cluster
                .netns(node)
                .run(|| sysctl::set(&name, seconds))
                .unwrap()
                .unwrap();
        }
    }
}

#[test]
fn slow_a_cached_connection_outlives_conntrack_timeouts_and_its_agent() {
    let cluster = Cluster::up(&[]);
    cluster.wait_for_self_test();
    let to = cluster.service("far")[0];
    let clients = [Type::STREAM, Type::DGRAM].map(|kind| cluster.connect_cached(kind, to));
    let entry_ids = || {
        let filter = format!(
            "--orig-dst {} -o id 2>/dev/null | grep -o 'id=.*' | sort",
            to.ip()
        );
        cluster.shell("n1", &format!("conntrack -L {filter}"))
    };

    let first = entry_ids();
    // An hour has 30 times the shortest of these timeouts for a connection with replies, which is 120 s.
    set_timeouts(&cluster, "4");

    let started = Instant::now();
    let mut trips = 0;
    let passes = cluster.count_bridge_packets(|| {
        while started.elapsed() < 30 * Duration::from_secs(4) {
            for client in &clients {
                client.echo(b"ping");
            }
            trips += 2;
            std::thread::sleep(Duration::from_millis(5));
        }
    });

    assert!(
        passes.iter().all(|passes| *passes < trips / 10),
        "{passes:?} of {trips} round trips"
    );
    assert_eq!(entry_ids(), first);

    let [tcp, udp] = &clients;
    set_timeouts(&cluster, "600");
    for node in ["n1", "n2"] {
        let list = format!(
            "conntrack -L -p udp --reply-port-src {} 2>/dev/null",
            traffic::PORT
        );
        wait_until("the UDP entry has the long timeout", || {
            for client in &clients {
                client.echo(b"ping");
            }
            let entries = cluster.shell(node, &list);
            let mut seconds = entries
                .lines()
                .filter_map(|entry| entry.split_whitespace().nth(2));
            seconds.any(|seconds| seconds.parse::<u32>().unwrap() > 4)
        });
    }

    // Conntrack's window is far behind when the packets return to it.
    for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
        cluster.wait_until_cached(tcp);
        tcp.stream(16 << 10);
        cluster.signal_agents(signal);

        wait_until(
            &format!("the connection takes the normal path after {signal}"),
            || {
                udp.echo(b"ping");
                tcp.stream(256);
                let passes = cluster.passes_per_trip(tcp);
                // Fewer passes mean that a node still uses its cache. More are ACKs without data, which TCP
                // sends if an echo takes longer than 40 ms.
                eprintln!("passes per round trip after {signal}: {passes:?}");
                passes == [2, 2]
            },
        );
        tcp.stream(4 << 10);
        if signal == Signal::SIGSTOP {
            cluster.signal_agents(Signal::SIGCONT);
        }
    }

    udp.echo(b"ping");
    assert_eq!(entry_ids(), first);
}

#[test]
fn slow_conntrack_sees_the_end_of_a_cached_connection() {
    let cluster = Cluster::up(&[]);
    let to = cluster.service("far")[0];
    // The timeouts are those of TIME_WAIT and of a connection that was reset.
    for (linger, timeout) in [(None, 120), (Some(Duration::ZERO), 10)] {
        let client = cluster.connect_cached(Type::STREAM, to);
        client.stream(8 << 10);

        let port = client.local().port();
        client.socket.set_linger(linger).unwrap();
        drop(client);
        wait_until(&format!("the entry expires within {timeout} s"), || {
            let entry = entry(&cluster, port);
            let is_closed = linger.is_some() || entry.contains("TIME_WAIT");
            // After a verification, conntrack expects another sequence number. It then keeps the state, and
            // Linux 7.3 applies the timeout for unacknowledged data.
            let timeout = if entry.contains("ESTABLISHED") {
                300
            } else {
                timeout
            };
            remaining_seconds(&entry).is_some_and(|seconds| seconds <= timeout) && is_closed
        });
    }

    // A half-closed connection may be silent for long.
    let client = cluster.connect_cached(Type::STREAM, to);
    // With unacknowledged data, a loss probe would repeat the FIN, and conntrack would count both.
    client.echo(traffic::HOLD);
    client.socket.shutdown(Shutdown::Write).unwrap();
    wait_until("the entry has the timeout for half-closed connections", || {
        let entry = entry(&cluster, client.local().port());
        matches!(remaining_seconds(&entry), Some(3000..=3600))
    });
    wait_until("the cache is empty", || {
        cluster
            .ops("n1", "/metrics")
            .contains("svcnet_fast_path_flows 0\n")
    });
}

/// Conntrack compares a reset with the last acknowledgement that it saw, and sequence numbers wrap.
#[test]
fn slow_a_reset_arrives_after_gibibytes_that_conntrack_has_not_seen() {
    let cluster = Cluster::up(&[]);
    let client = cluster.connect_cached(Type::STREAM, cluster.service("far")[0]);
    let peer = format!("ss -Htn state established dport = {}", client.local().port());
    client.stream(2100 << 10);
    assert_ne!(cluster.shell("far", &peer), "");

    client.socket.set_linger(Some(Duration::ZERO)).unwrap();
    drop(client);
    wait_until("the server's socket is closed", || {
        cluster.shell("far", &peer).is_empty()
    });
}

#[test]
fn slow_a_connection_that_left_the_cache_gets_its_timeout_back() {
    let cluster = Cluster::up(&[]);
    let client = cluster.connect_cached(Type::STREAM, cluster.service("far")[0]);
    wait_until("the idle connection has left the cache", || {
        let metrics = cluster.ops("n1", "/metrics");
        metrics.contains("svcnet_fast_path_flows 0\n")
    });

    // Shorten the entry's timeout, as conntrack does after retransmissions.
    let port = client.local().port();
    let tuple = Tuple {
        source: client.local(),
        destination: cluster.service("far")[0],
        protocol: TCP,
    };

    let shorten_timeout = || {
        let mut socket = Socket::open().unwrap();
        let entry = offload::find(&mut socket, &tuple).unwrap().unwrap();
        offload::update(&mut socket, &entry, Some(300)).unwrap()
    };
    assert!(cluster.netns("n1").run(shorten_timeout).unwrap());

    // The agent checks once a minute, which is close to the deadline of `wait_until`.
    std::thread::sleep(Duration::from_secs(30));
    wait_until("the entry has the timeout of an established connection", || {
        remaining_seconds(&entry(&cluster, port)).is_some_and(|seconds| seconds > 300)
    });
}

/// The agent must not take the last packets before a reset for a sign of life.
#[test]
fn slow_a_reset_ends_the_entry_of_a_busy_connection() {
    let cluster = Cluster::up(&[]);
    let to = cluster.service("far")[0];
    // The resets fall into different phases of the first renewals.
    for round in 0..12 {
        let client = cluster.connect_cached(Type::STREAM, to);
        client.stream(256 << round.min(5));
        let port = client.local().port();
        client.socket.set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);

        std::thread::sleep(Duration::from_millis(2200));
        let entry = entry(&cluster, port);
        // If the reset's sequence number is not the expected one, conntrack keeps the state, and may choose
        // its timeout for unacknowledged data (nf_conntrack_tcp_packet). The agent's refresh would set a day.
        let seconds_max = if entry.contains("ESTABLISHED") { 300 } else { 10 };
        assert!(
            remaining_seconds(&entry).is_none_or(|seconds| seconds <= seconds_max),
            "{entry}"
        );
    }
}

#[test]
fn slow_a_thousand_flows_stay_cached() {
    let cluster = Cluster::up(&[]);
    let to = cluster.service("far")[0];
    let clients: Vec<Client> = (0..500).map(|_| cluster.connect(Type::DGRAM, to)).collect();

    for _ in 0..3 {
        wait_until("all connections are cached", || {
            let mut uncached = 0;
            for group in clients.chunks(50) {
                // On a busy machine, checking all connections takes longer than the cache keeps an idle one.
                // The first packet only verifies the flow, and does not count as its use.
                for client in &clients {
                    for _ in 0..3 {
                        client.echo(b"ping");
                    }
                }
                uncached += group.iter().filter(|client| !cluster.is_cached(client)).count();
            }
            uncached == 0
        });
        // Wait longer than the interval of renewals.
        std::thread::sleep(Duration::from_millis(1500));
    }
}

#[test]
fn slow_a_restart_keeps_the_qdiscs_and_an_agent_without_the_flag_removes_them() {
    let cluster = Cluster::up(&[]);
    let client = cluster.connect_cached(Type::STREAM, cluster.service("far")[0]);
    let has_qdisc = || cluster.shell("n1", "tc qdisc show dev eth0").contains("clsact");
    assert_eq!(has_qdisc(), !has_tcx());

    cluster.lab.lab(&["node", "stop"], &["n1", "--keep-pods"]).text();
    assert_eq!(has_qdisc(), !has_tcx());
    assert_eq!(cluster.passes_per_trip(&client)[0], 2);
    cluster.lab.lab(&["node", "start"], &["n1"]).text();
    cluster.wait_until_cached(&client);

    restart(&cluster.lab, "n1", &["--agent-arg=--fast-path=false"]);
    wait_until("the qdisc is removed", || !has_qdisc());
    client.echo(b"ping");
}

#[test]
fn slow_a_full_cache_leaves_connections_on_the_normal_path() {
    let cluster = Cluster::up(&["--agent-arg=--fast-path-flows=3", "--agent-arg=--overlay=direct"]);
    let to = cluster.service("far")[0];
    let first = cluster.connect_cached(Type::STREAM, to);

    // The second connection gets the last flow for one direction, and the third gets none.
    let second = cluster.connect(Type::STREAM, to);
    let has_passes = |client: &Client, passes| {
        first.echo(b"ping");
        second.echo(b"ping");
        cluster.passes_per_trip(client) == [passes; 2]
    };
    wait_until("one direction is cached", || has_passes(&second, 1));

    let third = cluster.connect(Type::STREAM, to);
    for client in [&first, &second, &third] {
        client.stream(8 << 10);
    }
    assert!(has_passes(&third, 2));
    assert!(
        cluster
            .ops("n1", "/metrics")
            .contains("svcnet_fast_path_overflows_total")
    );

    drop(first);
    drop(second);
    cluster.wait_until_cached(&third);
}

fn drop_vxlan_without_checksums(lab: &Lab) {
    let chain = "type filter hook forward priority 0; udp dport 8472 udp checksum 0 drop;";
    let table = format!("table bridge t {{ chain c {{ {chain} }}; }}");
    lab.exec("lan", &["nft", &table]).text();
}

#[test]
fn slow_the_self_test_runs_again_when_the_underlay_changes() {
    let cluster = Cluster::up(&[]);
    cluster.wait_for_self_test();

    drop_vxlan_without_checksums(&cluster.lab);
    cluster.shell("n1", "ip link set eth0 address 02:00:00:00:77:01");
    cluster.shell("n2", "ip neighbour flush dev eth0");

    wait_until("the self-test has failed", || {
        let status = cluster.ops("n1", "/status");
        status.contains("packets from the cache do not arrive")
    });
}

#[test]
fn slow_a_failed_self_test_disables_the_fast_path_and_says_why() {
    let cluster = Cluster::up_with(&[], |lab| {
        drop_vxlan_without_checksums(lab);
        for node in ["n2", "n1"] {
            restart(lab, node, &[]);
        }
    });
    for node in ["n1", "n2"] {
        wait_until("the self-test has failed", || {
            let status = cluster.ops(node, "/status");
            status.contains("packets from the cache do not arrive")
        });
    }

    let status = cluster.lab.exec("n1", &["svcnet", "status"]);
    assert!(status.out.contains("[FastPathUnavailable]"), "{status:?}");

    let client = cluster.connect(Type::STREAM, cluster.service("far")[0]);
    for _ in 0..5 {
        assert_eq!(cluster.passes_per_trip(&client), [2, 2]);
        std::thread::sleep(Duration::from_millis(100));
    }
}
