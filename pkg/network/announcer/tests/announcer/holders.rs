//! Addresses move only when they must.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::signal::Signal;
use svcnet_poll::wait_until_with;

use crate::segment::{Segment, address};

fn dual_stack() -> [IpAddr; 2] {
    [address(200), "fd00:30::1".parse().unwrap()]
}

#[test]
fn a_second_network_does_not_block_a_failover() {
    let all = dual_stack();
    let segment = Segment::new(2, &all);

    segment.connect("n1", "n2");
    let _first = segment.start(1);
    segment.wait_for_owners(&all, &[1]);
    let _second = segment.start(2);
    segment.await_heartbeats(2);

    segment.set_bridged("n1", false);
    segment.wait_for_owners(&all, &[2]);
}

#[test]
fn a_restarted_announcer_keeps_its_addresses() {
    let all: Vec<IpAddr> = (200..208).map(address).collect();
    let mut segment = Segment::new(2, &all);

    segment.timeout = Duration::from_secs(60);
    let first = segment.start(1);
    segment.wait_for_owners(&all, &[1]);
    let _second = segment.start(2);
    segment.await_heartbeats(2);

    first.kill();
    let _first = segment.start(1);
    segment.wait_for_owners(&all, &[1]);
    assert!(segment.events(2).is_empty(), "n2 has announced an address");
}

#[test]
fn a_paused_announcer_loses_its_addresses() {
    let all = dual_stack();
    let segment = Segment::new(2, &all);
    let first = segment.start(1);

    segment.wait_for_owners(&all, &[1]);
    let _second = segment.start(2);
    segment.await_heartbeats(2);

    first.signal(Signal::SIGSTOP);
    segment.wait_for_owners(&all, &[2]);
    first.signal(Signal::SIGCONT);
    segment.await_heartbeats(1);
    segment.wait_for_owners(&all, &[2]);
}

/// Serves port 80 of the address on a node with a redirect, like the proxy.
fn listen(segment: &Segment, node: &str) -> TcpListener {
    let rules =
        "table ip proxy { chain in { type nat hook prerouting priority dstnat; tcp dport 80 redirect; }; }";
    assert!(segment.run(node, &["nft", rules]).status.success());
    segment
        .netns(node)
        .run(|| TcpListener::bind("0.0.0.0:80").unwrap())
        .unwrap()
}

fn list_set(segment: &Segment, node: &str, set: &str) -> String {
    let output = segment.run(node, &["nft", "list", "set", "ip", "svcnet-announcer", set]);
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_connection_survives_a_short_outage_of_the_holder_and_is_reset_after_a_long_one() {
    let all = [address(200)];
    let segment = Segment::new(2, &all);
    let listener = listen(&segment, "n1");
    let _other = listen(&segment, "n2");
    let _first = segment.start(1);

    segment.wait_for_owners(&all, &[1]);
    let _second = segment.start(2);
    segment.await_heartbeats(2);

    let mut client = segment
        .netns("client")
        .run(|| TcpStream::connect((all[0], 80)).unwrap())
        .unwrap();
    let (mut server, _) = listener.accept().unwrap();
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    }

    segment.set_bridged("n1", false);
    segment.wait_for_owners(&all, &[2]);
    client.write_all(b"x").unwrap();
    segment.set_bridged("n1", true);
    server.read_exact(&mut [0]).unwrap();
    assert_eq!(segment.wait_for_owners(&all, &[1, 2]), [1]);

    segment.set_bridged("n1", false);
    segment.wait_for_owners(&all, &[2]);
    client.write_all(b"x").unwrap();
    assert_eq!(
        client.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    assert!(list_set(&segment, "n2", "used").contains("172.30.0.200 . \"eth0\""));

    segment.set_bridged("n1", true);
    segment.await_heartbeats(1);
    assert_eq!(segment.wait_for_owners(&all, &[1, 2]), [2]);

    // A table that another program deletes comes back.
    assert!(
        segment
            .run("n2", &["nft", "delete table ip svcnet-announcer"])
            .status
            .success()
    );
    wait_until_with(
        || list_set(&segment, "n2", "announced").contains("172.30.0.200"),
        || "the table to return".to_string(),
    );
}
