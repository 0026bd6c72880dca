use std::io::{BufRead as _, BufReader, Write as _};

use http::StatusCode;
use svcnet_model::connection_policy::HostNetworkPod;
use svcnet_model::types::ObjectKey;

use super::*;
use crate::dataplane::{Config, Names, self_signed};
use crate::routing::request::Scheme;
use crate::routing::table::Name;

const NODE: &str = "192.0.2.11:11000";

fn admits(peer: &str, original: &str) -> bool {
    let options = EntranceOptions {
        addresses: vec![[192, 0, 2, 240].into()],
        cluster: Arc::new(["192.0.2.12/32".parse().unwrap(), "10.244.0.0/24".parse().unwrap()]),
        ..EntranceOptions::default()
    };
    options.admits(
        peer.parse().unwrap(),
        NODE.parse().unwrap(),
        original.parse().unwrap(),
    )
}

#[test]
fn only_the_service_and_the_cluster_reach_the_port_of_an_entrance() {
    assert!(admits("198.51.100.7", "192.0.2.240:80"));
    assert!(admits("192.0.2.12", NODE), "another node");
    assert!(admits("10.244.0.5", NODE), "a pod");
    assert!(admits("192.0.2.11", NODE), "a relay on this node");

    assert!(!admits("198.51.100.7", NODE), "a direct connection");
    assert!(!admits("198.51.100.7", "192.0.2.241:80"), "another Service");
    assert!(!admits("192.0.2.12", "192.0.2.11:30080"), "a node port");
}

fn is_answered(host: &str, entrance: Option<&str>) -> bool {
    let private = Some("private".to_string());
    let challenges = Challenges {
        responses: [("token".to_string(), "response".to_string())].into(),
        entrances: BTreeMap::from([
            ("private.test".to_string(), [private.clone()].into()),
            ("both.test".to_string(), [private, None].into()),
        ]),
    };

    let entrance = entrance.map(|name| Entrance {
        name: name.to_string(),
        ..Entrance::default()
    });
    challenges.response("token", host, entrance.as_ref()).is_some()
}

#[test]
fn a_challenge_is_answered_at_the_entrances_of_its_host() {
    assert!(is_answered("private.test", Some("private")));
    assert!(!is_answered("private.test", Some("other")));
    assert!(!is_answered("private.test", None));

    assert!(is_answered("public.test", None));
    assert!(!is_answered("public.test", Some("private")));

    assert!(is_answered("both.test", None));
    assert!(is_answered("both.test", Some("private")));
}

/// A table that redirects the host `w.test`, which needs no backend.
fn redirecting_table() -> Arc<Table> {
    let mut table = Table::default();
    let redirect = Name::RedirectsTo("www.w.test".to_string());
    table.names.set("w.test".to_string(), Some(redirect));
    Arc::new(table)
}

fn config(name: &str) -> EntranceConfig {
    EntranceConfig {
        name: name.to_string(),
        table: redirecting_table(),
        options: EntranceOptions::default(),
    }
}

fn status(connection: &mut BufReader<std::net::TcpStream>) -> StatusCode {
    let request = b"HEAD / HTTP/1.1\r\nHost: w.test\r\n\r\n";
    connection.get_mut().write_all(request).unwrap();

    let lines = connection.lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    head[0].split(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_connection_never_reaches_the_routes_of_another_entrance() {
    let server = Server::start(Config {
        threads: 1,
        names: Names::new(&[], "cluster.local").unwrap(),
        default_certificate: self_signed().unwrap(),
        pod: HostNetworkPod {
            key: ObjectKey::new("a", "b"),
            labels: BTreeMap::new(),
            addresses: Vec::new(),
        },
        policy: None,
    })
    .unwrap();
    server.publish_entrances(vec![config("old")]);

    let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
    let listener = server
        .listen_for_entrance(loopback, Scheme::Http, server.entrance("old").unwrap())
        .unwrap();
    let mut connection = BufReader::new(std::net::TcpStream::connect(listener.address).unwrap());
    assert!(status(&mut connection).is_redirection());

    server.publish(redirecting_table());
    server.publish_entrances(vec![config("new")]);
    assert_eq!(status(&mut connection), StatusCode::NOT_FOUND);
    server.shutdown();
}
