//! Another program has port 53 on all addresses.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::RecordType;
use svcnet_dns::{Config, NFT_TABLE};
use svcnet_netlink::Rtnl;
use svcnet_netlink::nft::{Chain, ChainKind, Family, Hook, Rule, Ruleset, Socket, Table};
use svcnet_netlink::route::{Packet, RouteLookup};
use svcnet_poll::wait_until;

use crate::fixture::{TestServer, config, encode_query, in_netns};

pub(crate) const WEB: &str = "web.default.svc.cluster.local.";

/// Binds port 53 on all addresses, accepts TCP connections, and never responds.
const OTHER_PROGRAM: &str = "import socket
held = []
for family, address in ((socket.AF_INET, '0.0.0.0'), (socket.AF_INET6, '::')):
    for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
        s = socket.socket(family, kind)
        if family == socket.AF_INET6:
            s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        s.bind((address, 53))
        if kind == socket.SOCK_STREAM:
            s.listen()
        held.append(s)
print('ready', flush=True)
input()";

struct OtherProgram(Child);

impl OtherProgram {
    fn start() -> Self {
        let mut child = Command::new("python3")
            .args(["-c", OTHER_PROGRAM])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 is installed");

        let mut ready = [0; 5];
        let output = child.stdout.as_mut().unwrap();
        output.read_exact(&mut ready).unwrap();
        Self(child)
    }
}

impl Drop for OtherProgram {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Connection tracking only works while a table needs it, which the proxy's does on a real node.
pub(crate) fn track_connections() {
    for family in [Family::Ip, Family::Ip6] {
        let tracking = Ruleset::new(Table::new(family, "test"), "tracking")
            .chain(Chain::base("out", ChainKind::Filter, Hook::Output, 0))
            .rule(Rule::new("out").ct_new().accept().comment("track"));
        Socket::open().unwrap().ensure(&tracking).unwrap();
    }
}

/// Starts a server on port 53 of these cluster DNS addresses.
fn start_server(addresses: &[IpAddr]) -> TestServer {
    TestServer::start(Config {
        addresses: addresses.to_vec(),
        extra_listen: Vec::new(),
        bind_interface: "lo".parse().ok(),
        ..config(&[])
    })
}

/// Connects a new UDP socket, as soon as the server has added its address.
pub(crate) fn connect(server: SocketAddr) -> UdpSocket {
    // The kernel adds the local route of an IPv6 address later than its prefix route. A socket that connects
    // in between keeps the prefix route, which on `lo` drops all packets.
    let mut rtnl = Rtnl::open().unwrap();
    wait_until("the server has its address", || {
        rtnl.lookup_route(Packet::to(server.ip())).unwrap() == RouteLookup::Here
    });

    let any = if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let client = UdpSocket::bind(any).unwrap();
    client.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    client.connect(server).unwrap();
    client
}

/// Repeats a query on the same socket until it is answered.
pub(crate) fn wait_for_answer(client: &UdpSocket) {
    let mut buffer = [0; 512];
    wait_until(&format!("{client:?} gets an answer"), || {
        // Fails after an ICMP error for the previous query.
        _ = client.send(&encode_query(7, WEB, RecordType::A));
        let Ok(length) = client.recv(&mut buffer) else {
            return false;
        };
        let message = Message::from_vec(&buffer[..length]).unwrap();
        message.answers.len() == 1
    });
}

#[test]
fn clients_that_keep_their_socket_are_answered_again() {
    in_netns(|| {
        track_connections();
        let addresses: Vec<IpAddr> = vec!["10.96.0.10".parse().unwrap(), "fd00:96::a".parse().unwrap()];

        let mut server = start_server(&addresses);
        let servers: Vec<SocketAddr> = addresses.iter().map(|ip| SocketAddr::new(*ip, 53)).collect();
        let clients: Vec<UdpSocket> = servers.iter().copied().map(connect).collect();
        clients.iter().for_each(wait_for_answer);

        server.stop();
        // As after a reload of the firewall while the server is stopped.
        for family in [Family::Ip, Family::Ip6] {
            assert!(
                Socket::open()
                    .unwrap()
                    .remove(&Table::new(family, NFT_TABLE))
                    .unwrap()
            );
        }
        let clients: Vec<UdpSocket> = servers.iter().copied().map(connect).collect();
        let other = OtherProgram::start();
        let mut connections: Vec<TcpStream> = Vec::new();
        for (client, server) in clients.iter().zip(&servers) {
            _ = client.send(&encode_query(7, WEB, RecordType::A));
            assert!(client.recv(&mut [0; 512]).is_err());
            connections.push(TcpStream::connect(server).unwrap());
        }

        let mut server = start_server(&addresses);
        clients.iter().for_each(wait_for_answer);

        for connection in &mut connections {
            connection
                .set_read_timeout(Some(Duration::from_millis(200)))
                .unwrap();
            wait_until("the connection to the other program ends", || {
                let sent = connection.write_all(&[0]);
                let received = connection.read(&mut [0]);
                sent.is_err() || received.is_err_and(|error| error.kind() != ErrorKind::WouldBlock)
            });
        }

        server.stop();
        drop(other);
        let _server = start_server(&addresses);
        clients.iter().for_each(wait_for_answer);
    });
}

#[test]
fn the_redirect_is_restored_after_another_program_changes_it() {
    in_netns(|| {
        let addresses: Vec<IpAddr> = vec!["10.96.0.10".parse().unwrap(), "fd00:96::a".parse().unwrap()];
        let _other = OtherProgram::start();
        let _server = start_server(&addresses);

        for (address, family) in [(addresses[0], "ip"), (addresses[1], "ip6")] {
            let server = SocketAddr::new(address, 53);
            wait_for_answer(&connect(server));

            for fault in [
                format!("flush map {family} {NFT_TABLE} ports"),
                format!("flush chain {family} {NFT_TABLE} output"),
                format!("delete table {family} {NFT_TABLE}"),
                "flush ruleset".to_string(),
            ] {
                assert!(
                    Command::new("nft").arg(&fault).status().unwrap().success(),
                    "{fault}"
                );
                // Use a new socket, because conntrack would keep the translation of an earlier one.
                wait_for_answer(&connect(server));
            }
        }
    });
}

#[test]
fn another_program_can_start_later_or_have_the_target_port() {
    in_netns(|| {
        let _on_target = UdpSocket::bind("0.0.0.0:10153").unwrap();
        let addresses: Vec<IpAddr> = vec!["10.96.0.10".parse().unwrap(), "fd00:96::a".parse().unwrap()];
        let _server = start_server(&addresses);
        let query_all = || {
            for address in &addresses {
                wait_for_answer(&connect(SocketAddr::new(*address, 53)));
            }
        };

        query_all();
        let _other = OtherProgram::start();
        query_all();
    });
}

#[test]
fn the_redirect_is_removed_only_without_a_server() {
    in_netns(|| {
        let run_dir = tempfile::tempdir().unwrap();
        let address: SocketAddr = "10.96.0.10:53".parse().unwrap();
        let is_kept = || {
            svcnet_dns::server::remove_unused_redirects(run_dir.path(), &[address.ip()]);
            Socket::open()
                .unwrap()
                .has_any(|family| Table::new(family, NFT_TABLE))
                .unwrap()
        };

        let mut server = start_server(&[address.ip()]);
        wait_for_answer(&connect(address));
        assert!(is_kept());

        server.stop();
        wait_until("the redirect is removed", || !is_kept());
    });
}
