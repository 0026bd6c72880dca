//! Names outside the cluster, with upstreams that answer, time out, forge, truncate, or forward to the
//! server.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use svcnet_dns::Config;
use svcnet_poll::wait_until;

use crate::fixture::{
    SERVER, TestServer, config, dig, dig_until, encode_query, in_netns, query_udp, resolve,
};
use crate::upstream::{Behaviour, Upstream};

const UPSTREAM_ANSWER: [&str; 1] = ["192.0.2.80"];
const FIRST: &str = "127.0.1.1:53";
const SECOND: &str = "127.0.1.2:53";
const WEB: &str = "web.default.svc.cluster.local.";

/// Waits until the server listens and knows its upstreams.
fn wait_until_ready() {
    wait_until("the server answers", || {
        query_udp("ready.example.com.", RecordType::A)
            .is_some_and(|message| message.metadata.response_code == ResponseCode::NoError)
    });
}

fn resolve_a(name: &str) -> Vec<String> {
    resolve(name, RecordType::A).records
}

#[test]
fn answers_are_forwarded_and_cached() {
    in_netns(|| {
        let upstream = Upstream::start(FIRST, Behaviour::Answer);
        let _server = TestServer::start(config(&[&upstream]));
        wait_until_ready();

        for _ in 0..3 {
            assert_eq!(resolve_a("www.example.com."), UPSTREAM_ANSWER);
            assert_eq!(resolve_a("WWW.Example.COM."), UPSTREAM_ANSWER);
            assert_eq!(
                resolve("nothing.example.com.", RecordType::A).rcode,
                ResponseCode::NXDomain
            );
        }
        assert_eq!(upstream.query_count("www.example.com."), 1);
        assert_eq!(upstream.query_count("nothing.example.com."), 1);

        let output = dig(&["+tcp", "+noedns", "Www.example.com"]);
        assert!(output.contains("Www.example.com. "), "{output}");
        assert!(output.contains("flags: qr rd ra;"), "{output}");
    });
}

#[test]
fn dnssec_records_are_forwarded_on_request() {
    in_netns(|| {
        let upstream = Upstream::start(FIRST, Behaviour::Answer);
        let _server = TestServer::start(config(&[&upstream]));
        wait_until_ready();

        // The cache answers the second query.
        for _ in 0..2 {
            let output = dig(&["+dnssec", "www.example.com"]);
            assert!(output.contains("flags: qr rd ra ad;"), "{output}");
            assert!(output.contains("flags: do;"), "{output}");
            assert!(output.contains("IN RRSIG A 13 3"), "{output}");

            let output = dig(&["www.example.com"]);
            assert!(output.contains("ANSWER: 1,"), "{output}");
            assert!(!output.contains("RRSIG"), "{output}");
        }
        assert_eq!(upstream.query_count("www.example.com."), 2);
    });
}

#[test]
fn a_silent_upstream_is_skipped_until_it_answers() {
    in_netns(|| {
        let silent = Upstream::start(FIRST, Behaviour::Silent);
        let healthy = Upstream::start(SECOND, Behaviour::Answer);
        let _server = TestServer::start(config(&[&silent, &healthy]));
        wait_until_ready();

        for number in 0..4 {
            assert_eq!(resolve_a(&format!("a{number}.example.com.")), UPSTREAM_ANSWER);
        }
        assert_eq!(
            silent.query_count("a3.example.com."),
            0,
            "not used after two failures"
        );

        silent.set_behaviour(Behaviour::Answer);
        healthy.set_behaviour(Behaviour::Silent);
        let mut number = 100;
        wait_until("the first upstream is queried again", || {
            number += 1;
            let name = format!("b{number}.example.com.");
            query_udp(&name, RecordType::A).is_some() && silent.query_count(&name) == 1
        });
    });
}

#[test]
fn forged_answers_are_ignored() {
    in_netns(|| {
        let upstream = Upstream::start(FIRST, Behaviour::Forge);
        let _server = TestServer::start(config(&[&upstream]));
        wait_until_ready();

        assert_eq!(resolve_a("www.example.com."), UPSTREAM_ANSWER);

        upstream.set_behaviour(Behaviour::Truncate);
        assert_eq!(resolve_a("long.example.com."), UPSTREAM_ANSWER);
        assert_eq!(
            upstream.query_count("long.example.com."),
            2,
            "over UDP, then over TCP"
        );

        upstream.set_behaviour(Behaviour::NoEdns);
        assert_eq!(resolve_a("old.example.com."), UPSTREAM_ANSWER);
        assert_eq!(
            upstream.query_count("old.example.com."),
            2,
            "with EDNS, then without"
        );
    });
}

#[test]
fn failures_try_the_next_upstream_and_are_cached_briefly() {
    in_netns(|| {
        let broken = Upstream::start(FIRST, Behaviour::Fail);
        let healthy = Upstream::start(SECOND, Behaviour::Answer);
        let _server = TestServer::start(config(&[&broken, &healthy]));
        wait_until_ready();

        assert_eq!(resolve_a("www.example.com."), UPSTREAM_ANSWER);

        healthy.set_behaviour(Behaviour::Fail);
        for _ in 0..5 {
            assert_eq!(
                resolve("broken.example.com.", RecordType::A).rcode,
                ResponseCode::ServFail
            );
        }
        let count = healthy.query_count("broken.example.com.");
        assert!(count <= 2, "{count}");
    });
}

#[test]
fn without_upstreams_a_question_fails_at_once_with_the_reason() {
    in_netns(|| {
        let _server = TestServer::start(config(&[]));

        let output = dig_until("status:", &["www.example.com"]);
        assert!(output.contains("status: SERVFAIL"), "{output}");
        assert!(
            output.contains("EDE: 22 (No Reachable Authority): (no upstream resolver is configured)"),
            "{output}"
        );

        let output = dig(&["out.default.svc.cluster.local"]);
        assert!(output.contains("status: SERVFAIL"), "{output}");
        assert!(
            output.contains("CNAME www.example.com."),
            "the alias is part of the reply: {output}"
        );
    });
}

#[test]
fn external_names_are_resolved() {
    in_netns(|| {
        let upstream = Upstream::start(FIRST, Behaviour::Answer);
        let _server = TestServer::start(config(&[&upstream]));
        wait_until_ready();

        for transport in ["+notcp", "+tcp"] {
            let output = dig(&[transport, "OUT.default.svc.cluster.local"]);
            assert!(output.contains("status: NOERROR"), "{output}");
            assert!(output.contains("ANSWER: 2"), "{output}");
            assert!(
                output.contains("OUT.default.svc.cluster.local. 30 IN CNAME www.example.com."),
                "{output}"
            );
            assert!(output.contains("www.example.com."), "{output}");
            assert!(output.contains("IN A 192.0.2.80"), "{output}");
        }
        assert_eq!(upstream.query_count("www.example.com."), 1);

        let output = dig(&["+short", "CNAME", "out.default.svc.cluster.local"]);
        assert_eq!(output.trim(), "www.example.com.");
    });
}

#[test]
fn a_forwarding_loop_is_detected_and_avoided() {
    in_netns(|| {
        let looping = Upstream::start(FIRST, Behaviour::Relay(SERVER.parse().unwrap()));
        let healthy = Upstream::start(SECOND, Behaviour::Answer);
        let _server = TestServer::start(config(&[&looping, &healthy]));
        wait_until_ready();

        let mut number = 0;
        wait_until("the loop is avoided", || {
            number += 1;
            let name = format!("a{number}.example.com.");
            assert_eq!(resolve_a(&name), UPSTREAM_ANSWER);
            looping.query_count(&name) == 0
        });
    });

    in_netns(|| {
        let looping = Upstream::start(FIRST, Behaviour::Relay(SERVER.parse().unwrap()));
        let _server = TestServer::start(config(&[&looping]));

        let output = dig_until("forward to this server", &["www.example.com"]);
        assert!(output.contains("status: SERVFAIL"), "{output}");
        assert_eq!(
            resolve_a("web.default.svc.cluster.local."),
            ["10.96.0.20"],
            "cluster names still resolve"
        );
    });
}

/// A UDP socket on this source address that is connected to the server.
fn connect_udp(address: &str) -> UdpSocket {
    let socket = UdpSocket::bind((address, 0)).unwrap();
    socket.connect(SERVER).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    socket
}

fn receive_rcode(socket: &UdpSocket) -> ResponseCode {
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).unwrap();
    let message = Message::from_vec(&buffer[..length]).unwrap();
    message.metadata.response_code
}

#[test]
fn identical_questions_share_a_query_and_excess_ones_are_refused() {
    in_netns(|| {
        let upstream = Upstream::start(FIRST, Behaviour::Answer);
        let _server = TestServer::start(Config {
            concurrent_max: 3,
            ..config(&[&upstream])
        });
        wait_until_ready();
        upstream.set_behaviour(Behaviour::Silent);

        let socket = connect_udp("127.0.0.1");
        for id in [1, 2] {
            socket
                .send(&encode_query(id, "same.example.com.", RecordType::A))
                .unwrap();
        }
        for id in 3..6 {
            socket
                .send(&encode_query(id, &format!("a{id}.example.com."), RecordType::A))
                .unwrap();
        }

        let rcodes: Vec<ResponseCode> = (0..5).map(|_| receive_rcode(&socket)).collect();
        assert_eq!(rcodes[..2], [ResponseCode::Refused; 2], "refused at once");
        assert_eq!(rcodes[2..], [ResponseCode::ServFail; 3]);
        assert_eq!(upstream.query_count("same.example.com."), 1);
    });
}

#[test]
fn a_client_with_slow_names_does_not_block_others() {
    in_netns(|| {
        let upstream = Upstream::start(FIRST, Behaviour::Answer);
        let _server = TestServer::start(Config {
            concurrent_max: 60,
            ..config(&[&upstream])
        });
        wait_until_ready();
        upstream.set_behaviour(Behaviour::Silent);
        let greedy = connect_udp("127.0.0.1");
        let other = connect_udp("127.0.0.9");

        for id in 0..80 {
            let name = format!("a{id}.example.com.");
            greedy.send(&encode_query(id, &name, RecordType::A)).unwrap();
        }
        assert_eq!(receive_rcode(&greedy), ResponseCode::Refused);

        other
            .send(&encode_query(1, "other.example.com.", RecordType::A))
            .unwrap();
        assert_eq!(
            receive_rcode(&other),
            ResponseCode::ServFail,
            "its question was forwarded"
        );
    });
}

fn connect_tcp() -> TcpStream {
    let stream = TcpStream::connect(SERVER).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream
}

fn send(stream: &mut TcpStream, id: u16, name: &str) {
    let message = encode_query(id, name, RecordType::A);
    let length = (message.len() as u16).to_be_bytes();
    stream.write_all(&[&length[..], &message].concat()).unwrap();
}

fn receive_response(stream: &mut TcpStream) -> Message {
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut message = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut message).unwrap();
    Message::from_vec(&message).unwrap()
}

#[test]
fn a_connection_gets_all_its_answers_in_any_order() {
    in_netns(|| {
        let upstream = Upstream::start(FIRST, Behaviour::Answer);
        let mut server = TestServer::start(config(&[&upstream]));
        wait_until_ready();
        upstream.set_behaviour(Behaviour::Silent);

        let mut client = connect_tcp();
        send(&mut client, 1, "slow.example.com.");
        send(&mut client, 2, WEB);
        assert_eq!(receive_response(&mut client).metadata.id, 2);

        // The client has no further queries, but still waits for a response.
        client.shutdown(Shutdown::Write).unwrap();
        let slow = receive_response(&mut client).metadata;
        assert_eq!(slow.id, 1);
        assert_eq!(slow.response_code, ResponseCode::ServFail);

        let mut client = connect_tcp();
        for id in [1, 2] {
            send(&mut client, id, WEB);
            if id == 2 {
                server.stop();
            }
            assert_eq!(receive_response(&mut client).answers.len(), 1);
        }
    });
}

#[test]
fn changes_of_resolv_conf_apply() {
    in_netns(|| {
        let directory = tempfile::tempdir().unwrap();
        let resolv_conf = directory.path().join("resolv.conf");
        std::fs::write(&resolv_conf, "nameserver 127.0.1.1\nnameserver 127.0.0.53\n").unwrap();
        let first = Upstream::start(FIRST, Behaviour::Answer);
        let second = Upstream::start(SECOND, Behaviour::Answer);
        let _server = TestServer::start(Config {
            upstreams: None,
            resolv_conf: resolv_conf.clone(),
            ..config(&[])
        });
        wait_until_ready();
        assert_eq!(first.query_count("ready.example.com."), 1);

        std::fs::write(&resolv_conf, "nameserver 127.0.1.2\n").unwrap();
        let mut number = 0;
        wait_until("the new upstream is queried", || {
            number += 1;
            let name = format!("a{number}.example.com.");
            assert_eq!(resolve_a(&name), UPSTREAM_ANSWER);
            second.query_count(&name) == 1
        });
    });
}
