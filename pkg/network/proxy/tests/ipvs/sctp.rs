//! SCTP over real sockets, through a ClusterIP and a node port, in both kernel modes.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use serde_json::json;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use svcnet_netlink::netns::OwnedNetNs;

use crate::world::{
    A, B, C, CLIENT, NODE, Response, Server, TIMEOUT, World, format_response, parse_response, service, slice,
};
use crate::{NODE_PORT, VIP};

/// A socket bound to a single address: SCTP announces all of its addresses to the peer, and those are not
/// translated.
fn socket(address: &str, port: u16) -> std::io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::from(132)))?;
    let ip: IpAddr = address.parse().unwrap();
    socket.bind(&SockAddr::from(SocketAddr::new(ip, port)))?;
    Ok(socket)
}

/// Answers on port 8080 with a [`Response`].
fn serve(ns: &OwnedNetNs, server: Server, address: &str) {
    let listener = ns.run(|| socket(address, 8080).unwrap()).unwrap();
    listener.listen(16).unwrap();
    std::thread::spawn(move || {
        while let Ok((mut stream, peer)) = listener.accept() {
            std::thread::spawn(move || {
                let peer = peer.as_socket().unwrap().ip();
                let mut byte = [0];
                while matches!(stream.read(&mut byte), Ok(1)) {
                    let response = format_response(server, peer);
                    if stream.write_all(response.as_bytes()).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

fn request(ns: &OwnedNetNs, from: &str, to: &str) -> Response {
    let mut stream = ns.run(|| socket(from, 0).unwrap()).unwrap();
    let at: SocketAddr = to.parse().unwrap();
    let connected = stream.connect_timeout(&at.into(), TIMEOUT);
    connected.unwrap_or_else(|error| panic!("{from} to {to}: {error}"));

    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"?").unwrap();

    let mut response = [0; 64];
    let length = stream.read(&mut response).unwrap();
    parse_response(&String::from_utf8_lossy(&response[..length]))
}

/// Sends requests until each of these responses has been received.
fn wait_for_responses(ns: &OwnedNetNs, from: &str, to: &str, expected: &[Response]) {
    let expected: BTreeSet<Response> = expected.iter().cloned().collect();
    let start = Instant::now();
    let mut found = BTreeSet::new();

    while found != expected {
        found.insert(request(ns, from, to));
        assert!(
            found.is_subset(&expected),
            "{from} to {to}: {found:?}, not {expected:?}"
        );
        assert!(start.elapsed() < 2 * TIMEOUT, "{from} to {to}: only {found:?}");
    }
}

fn associations_reach_every_endpoint(mut world: World) {
    serve(&world.a, Server::A, A);
    serve(&world.c, Server::C, C);

    let ports = json!([{ "name": "s", "port": 80, "protocol": "SCTP", "nodePort": 30080 }]);
    world.apply_service(service(
        "web",
        "10.96.1.1",
        json!({ "type": "NodePort", "ports": ports }),
    ));
    let mut endpoints = slice("web", &[A, C]);
    endpoints["ports"] = json!([{ "name": "s", "port": 8080, "protocol": "SCTP" }]);
    world.apply_slice(endpoints.clone());

    let preserved = [Response::new(Server::A, B), Response::new(Server::C, B)];
    let masqueraded = [
        Response::new(Server::A, "10.244.1.1"),
        Response::new(Server::C, "172.31.0.1"),
    ];
    wait_for_responses(&world.b, B, VIP, &preserved);
    wait_for_responses(&world.b, B, NODE_PORT, &preserved);
    wait_for_responses(&world.client, CLIENT, VIP, &masqueraded);
    wait_for_responses(&world.client, CLIENT, NODE_PORT, &masqueraded);
    wait_for_responses(&world.node, NODE, VIP, &masqueraded);

    // A removed endpoint gets no new associations.
    endpoints["endpoints"] = json!([{ "addresses": [C], "nodeName": "n2", "conditions": {} }]);
    world.apply_slice(endpoints);
    for _ in 0..4 {
        assert_eq!(request(&world.client, CLIENT, NODE_PORT).server, Server::C);
    }
}

#[test]
#[ignore = "needs SCTP sockets: test/vm/run ipvs-kernel"]
fn sctp_through_nftables() {
    let world = World::new();
    crate::route_cluster_ips(&world);
    associations_reach_every_endpoint(world);
}

#[test]
#[ignore = "needs IPVS and SCTP sockets: test/vm/run ipvs-kernel"]
fn sctp_through_ipvs() {
    associations_reach_every_endpoint(crate::world());
}
