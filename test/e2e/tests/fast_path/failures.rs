//! Failures of the agent and limits of the cache cost only speed.

use std::net::Shutdown;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use socket2::Type;
use svcnet_e2e::until;
use svcnet_netlink::sysctl;

use crate::cluster::Cluster;
use crate::traffic::{self, Client};

/// The conntrack entry of a connection on n1.
fn entry(cluster: &Cluster, port: u16) -> String {
    cluster.shell(
        "n1",
        &format!("conntrack -L -p tcp --orig-port-src {port} 2>/dev/null"),
    )
}

#[test]
fn a_cached_connection_outlives_conntrack_timeouts_and_its_agent() {
    let cluster = Cluster::up(&[]);
    cluster.until_tested();
    let to = cluster.service("far")[0];
    let clients = [Type::STREAM, Type::DGRAM].map(|kind| cluster.cached(kind, to));
    let set_timeouts = |seconds: &str| {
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
    };
    let entries = || {
        let filter = format!(
            "--orig-dst {} -o id 2>/dev/null | grep -o 'id=.*' | sort",
            to.ip()
        );
        cluster.shell("n1", &format!("conntrack -L {filter}"))
    };

    let first = entries();
    set_timeouts("5");
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(16) {
        clients.iter().for_each(|client| client.echo(b"ping"));
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(clients.iter().all(|client| cluster.is_cached(client)));
    assert_eq!(entries(), first);
    set_timeouts("600");

    // Conntrack's window is far behind when the packets return to it.
    let [tcp, udp] = &clients;
    for signal in [Signal::SIGSTOP, Signal::SIGKILL] {
        cluster.until_cached(tcp);
        tcp.stream(16 << 10);
        cluster.signal_agents(signal);
        until("the connection takes the normal path", || {
            udp.echo(b"ping");
            tcp.stream(256);
            (cluster.passes_per_trip(tcp) == [2, 2]).then_some(())
        });
        tcp.stream(4 << 10);
        if signal == Signal::SIGSTOP {
            cluster.signal_agents(Signal::SIGCONT);
        }
    }
    udp.echo(b"ping");
    assert_eq!(entries(), first);
}

#[test]
fn conntrack_sees_the_end_of_a_cached_connection() {
    let cluster = Cluster::up(&[]);
    let to = cluster.service("far")[0];
    // The timeouts of TIME_WAIT, and after a reset.
    for (linger, timeout) in [(None, 120), (Some(Duration::ZERO), 10)] {
        let client = cluster.cached(Type::STREAM, to);
        client.stream(8 << 10);
        let port = client.local().port();
        client.0.set_linger(linger).unwrap();
        drop(client);
        until(&format!("the entry expires within {timeout} s"), || {
            let entry = entry(&cluster, port);
            let seconds: u32 = entry.split_whitespace().nth(2)?.parse().unwrap();
            (seconds <= timeout && (linger.is_some() || entry.contains("TIME_WAIT"))).then_some(())
        });
    }

    // A half-closed connection may be silent for long.
    let client = cluster.cached(Type::STREAM, to);
    // With unacknowledged data, a loss probe would repeat the FIN, and conntrack would count both.
    client.echo(traffic::HOLD);
    client.0.shutdown(Shutdown::Write).unwrap();
    until("the entry has the timeout for half-closed connections", || {
        let entry = entry(&cluster, client.local().port());
        let seconds: u32 = entry.split_whitespace().nth(2)?.parse().unwrap();
        (3000..=3600).contains(&seconds).then_some(())
    });
    until("the cache is empty", || {
        cluster
            .ops("n1", "/metrics")
            .contains("svcnet_fast_path_flows 0\n")
            .then_some(())
    });
}

#[test]
fn a_full_cache_leaves_connections_on_the_normal_path() {
    let cluster = Cluster::up(&["--agent-arg=--fast-path-flows=3", "--agent-arg=--overlay=direct"]);
    let to = cluster.service("far")[0];
    let first = cluster.cached(Type::STREAM, to);
    // The second connection gets the last flow for one direction, and the third gets none.
    let second = cluster.connect(Type::STREAM, to);
    let is_at = |client: &Client, passes| {
        first.echo(b"ping");
        second.echo(b"ping");
        (cluster.passes_per_trip(client) == [passes; 2]).then_some(())
    };
    until("one direction is cached", || is_at(&second, 1));
    let third = cluster.connect(Type::STREAM, to);
    for client in [&first, &second, &third] {
        client.stream(8 << 10);
    }
    assert!(is_at(&third, 2).is_some());
    assert!(
        cluster
            .ops("n1", "/metrics")
            .contains("svcnet_fast_path_overflows_total")
    );

    drop((first, second));
    cluster.until_cached(&third);
}

#[test]
fn a_failed_self_test_disables_the_fast_path_and_says_why() {
    let cluster = Cluster::up_with(&[], |lab| {
        let chain = "type filter hook forward priority 0; udp dport 8472 udp checksum 0 drop;";
        let table = format!("table bridge t {{ chain c {{ {chain} }}; }}");
        lab.exec("lan", &["nft", &table]).text();
        for node in ["n2", "n1"] {
            lab.lab(&["node", "stop"], &[node, "--keep-pods"]).text();
            lab.lab(&["node", "start"], &[node]).text();
        }
    });
    for node in ["n1", "n2"] {
        let has_failed = || {
            cluster
                .ops(node, "/status")
                .contains("packets from the cache do not arrive")
        };
        until("the self-test has failed", || has_failed().then_some(()));
    }
    let status = cluster.lab.exec("n1", &["svcnet", "status"]);
    assert!(status.out.contains("[FastPathUnavailable]"), "{status:?}");

    let client = cluster.connect(Type::STREAM, cluster.service("far")[0]);
    for _ in 0..5 {
        assert_eq!(cluster.passes_per_trip(&client), [2, 2]);
        std::thread::sleep(Duration::from_millis(100));
    }
}
