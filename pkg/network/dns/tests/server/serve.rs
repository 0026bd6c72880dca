//! Cluster names over UDP and TCP, truncation, invalid messages, and the addresses of the server.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use svcnet_dns::Config;
use svcnet_netlink::Rtnl;
use svcnet_netlink::addr::Address;
use svcnet_poll::wait_until;

use crate::fixture::{
    SERVER, TestServer, config, dig, dig_at, dig_until, encode_query, in_netns, query_udp, resolve,
};

const WEB: &str = "web.default.svc.cluster.local.";

#[test]
fn dig_resolves_cluster_names() {
    in_netns(|| {
        let _server = TestServer::start(config(&[]));
        let resolution = resolve(WEB, RecordType::A);
        assert_eq!(resolution.rcode, ResponseCode::NoError);
        assert_eq!(resolution.records, ["10.96.0.20"]);

        for transport in ["+notcp", "+tcp"] {
            let output = dig(&[transport, "WEB.default.svc.cluster.local"]);
            assert!(output.contains("status: NOERROR"), "{output}");
            assert!(output.contains("flags: qr aa rd ra"), "{output}");
            assert!(
                output.contains("WEB.default.svc.cluster.local. 30 IN A 10.96.0.20"),
                "{output}"
            );
        }

        let output = dig(&["AAAA", WEB]);
        assert!(output.contains("status: NOERROR"), "{output}");
        assert!(output.contains("IN SOA ns.dns.cluster.local."), "{output}");

        let output = dig(&["gone.default.svc.cluster.local"]);
        assert!(output.contains("status: NXDOMAIN"), "{output}");
        assert!(output.contains("IN SOA"), "{output}");

        let output = dig(&["SRV", "_http._tcp.web.default.svc.cluster.local"]);
        assert!(
            output.contains("SRV 0 100 80 web.default.svc.cluster.local."),
            "{output}"
        );
        assert!(output.contains("ADDITIONAL: 2"), "{output}");
        assert!(output.contains("A 10.96.0.20"), "{output}");

        let output = dig(&["-x", "10.96.0.20", "+short"]);
        assert_eq!(output.trim(), WEB);

        let output = dig(&["TXT", "dns-version.cluster.local", "+short"]);
        assert_eq!(output.trim(), "\"1.1.0\"");

        let output = dig(&["CH", "TXT", "version.bind"]);
        assert!(output.contains("status: REFUSED"), "{output}");

        let output = dig(&["AXFR", "cluster.local"]);
        assert!(output.contains("Transfer failed"), "{output}");

        let output = dig(&["+edns=1", "+noednsnegotiation", WEB]);
        assert!(output.contains("status: BADVERS"), "{output}");
        assert!(output.contains("version: 0"), "{output}");

        let output = dig(&["+opcode=NOTIFY", WEB]);
        assert!(output.contains("status: NOTIMP"), "{output}");
    });
}

#[test]
fn long_answers_are_truncated_and_repeated_over_tcp() {
    in_netns(|| {
        let _server = TestServer::start(config(&[]));
        let name = "many.default.svc.cluster.local.";
        resolve(name, RecordType::A);

        let truncated = dig(&["+ignore", "+noedns", name]);
        assert!(truncated.contains("flags: qr aa tc rd ra"), "{truncated}");

        let complete = dig(&["+short", name]);
        assert_eq!(complete.lines().count(), 100, "dig retries over TCP");
    });
}

#[test]
fn invalid_messages_do_not_stop_the_server() {
    in_netns(|| {
        let _server = TestServer::start(config(&[]));
        resolve(WEB, RecordType::A);
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(SERVER).unwrap();

        // Send pseudo-random datagrams (xorshift64).
        let mut state = 0x2545_f491_4f6c_dd1d_u64;
        for _ in 0..2000 {
            let mut bytes = Vec::new();
            while bytes.len() < (state % 97) as usize {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                bytes.extend_from_slice(&state.to_ne_bytes());
            }
            socket.send(&bytes).unwrap();
            state = state.wrapping_add(1);
        }
        // Longer than the buffer for a query.
        socket.send(&[0; 9000]).unwrap();

        let valid_query = encode_query(99, WEB, RecordType::A);
        let mut buffer = [0; 4096];
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        wait_until("a valid question is answered", || {
            socket.send(&valid_query).unwrap();
            let Ok(length) = socket.recv(&mut buffer) else {
                return false;
            };
            Message::from_vec(&buffer[..length])
                .is_ok_and(|message| message.metadata.id == 99 && message.answers.len() == 1)
        });

        // A message without a full header closes a connection.
        let mut stream = TcpStream::connect(SERVER).unwrap();
        stream.write_all(&[0, 3, 1, 2, 3]).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        assert_eq!(stream.read(&mut buffer).unwrap(), 0);
        assert!(query_udp(WEB, RecordType::A).is_some());
    });
}

#[test]
fn many_questions_share_a_connection() {
    in_netns(|| {
        let _server = TestServer::start(config(&[]));
        resolve(WEB, RecordType::A);
        let mut stream = TcpStream::connect(SERVER).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();

        let mut sent = Vec::new();
        for id in 0..200_u16 {
            let message = encode_query(id, WEB, RecordType::A);
            sent.extend_from_slice(&(message.len() as u16).to_be_bytes());
            sent.extend_from_slice(&message);
        }
        stream.write_all(&sent).unwrap();

        let mut ids = Vec::new();
        for _ in 0..200 {
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
            stream.read_exact(&mut answer).unwrap();
            ids.push(Message::from_vec(&answer).unwrap().metadata.id);
        }
        ids.sort_unstable();
        assert_eq!(ids, (0..200).collect::<Vec<u16>>());
    });
}

#[test]
fn the_cluster_addresses_are_added_and_restored() {
    in_netns(|| {
        let addresses: Vec<IpAddr> = vec!["10.96.0.10".parse().unwrap(), "fd00:96::a".parse().unwrap()];
        let server = Config {
            addresses: addresses.clone(),
            extra_listen: Vec::new(),
            bind_interface: "lo".parse().ok(),
            ..config(&[])
        };
        let mut server = TestServer::start(server);

        for address in &addresses {
            wait_until(&format!("{address} answers"), || {
                dig_at(*address, &["+short", WEB]).trim() == "10.96.0.20"
            });
        }

        let mut rtnl = Rtnl::open().unwrap();
        let lo = rtnl.link("lo").unwrap().unwrap().index;
        for address in &addresses {
            let removed = Address {
                link: lo,
                net: (*address).into(),
            };
            rtnl.delete_address(removed).unwrap();
            wait_until("the address is restored", || {
                rtnl.addresses(Some(lo)).unwrap().contains(&removed)
            });
            assert_eq!(dig_at(*address, &["+short", WEB]).trim(), "10.96.0.20");
        }

        server.stop();
        let observed = rtnl.addresses(Some(lo)).unwrap();
        let kept = observed
            .iter()
            .filter(|address| addresses.contains(&address.net.addr()));
        assert_eq!(kept.count(), 2);
    });
}

#[test]
fn the_server_waits_for_a_busy_port() {
    in_netns(|| {
        let holder = UdpSocket::bind("0.0.0.0:53").unwrap();
        let mut server = TestServer::start(config(&[]));
        holder.set_read_timeout(Some(Duration::from_secs(2))).unwrap();

        // The other program receives the query: the server has no socket for a more specific address.
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client
            .send_to(&encode_query(1, WEB, RecordType::A), SERVER)
            .unwrap();
        assert!(holder.recv(&mut [0; 512]).is_ok());

        drop(holder);
        wait_until_web_resolves();

        // A second server waits until the first one exits.
        let mut second = TestServer::start(config(&[]));
        std::thread::sleep(Duration::from_millis(300));
        server.stop();
        wait_until_web_resolves();

        second.stop();
        assert!(UdpSocket::bind(SERVER).is_ok(), "the port is free again");
    });
}

/// Repeats the query, which is lost before the server listens.
fn wait_until_web_resolves() {
    wait_until("web resolves to its address", || {
        dig(&["+short", "+time=1", WEB]).trim() == "10.96.0.20"
    });
}

#[test]
fn no_name_is_denied_before_the_first_lists() {
    in_netns(|| {
        let server = TestServer::start(config(&[]));
        let complete = server.publisher.current();
        let empty = svcnet_dns::Server::new(config(&[])).publisher().current();

        server.publisher.publish((*empty).clone());
        let output = dig_until("status: SERVFAIL", &[WEB]);
        assert!(output.contains("EDE: 14 (Not Ready)"), "{output}");

        server.publisher.publish((*complete).clone());
        wait_until_web_resolves();
    });
}
