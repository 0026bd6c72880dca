use hickory_proto::op::OpCode;
use hickory_proto::rr::Record;
use hickory_proto::rr::rdata::{A, CNAME, NS, TXT};
use tokio::net::UdpSocket;

use super::*;

const CHALLENGE: &str = "_acme-challenge.a.test";

fn name(text: &str) -> Name {
    parse_name(text).unwrap()
}

fn record(owner: &str, data: RData) -> Record {
    Record::from_rdata(name(owner), 60, data)
}

fn alias(owner: &str, target: &str) -> Record {
    record(owner, RData::CNAME(CNAME(name(target))))
}

fn text(value: &str) -> Record {
    record(CHALLENGE, RData::TXT(TXT::try_from(value.to_string()).unwrap()))
}

/// Starts a name server on loopback, which answers with all records of the queried name.
async fn serve(records: Vec<Record>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();

    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
            let owner = message.queries[0].name.clone();
            message.answers = records
                .iter()
                .filter(|record| record.name == owner)
                .cloned()
                .collect();
            socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
        }
    });
    address
}

async fn locate(records: Vec<Record>) -> Result<String, Error> {
    let servers = NameServers::Listed(vec![serve(records).await]);
    let location = Location::of_challenge("a.test", &servers).await?;
    Ok(location.name)
}

#[tokio::test]
async fn cnames_are_followed_unless_they_come_from_a_wildcard() {
    let chain = vec![alias(CHALLENGE, "b.test"), alias("b.test", "C.test")];
    assert_eq!(locate(chain).await.unwrap(), "c.test");

    let wildcard = vec![
        alias(CHALLENGE, "home.dyn.test"),
        alias(&format!("{PROBE_LABEL}.a.test"), "home.dyn.test"),
    ];
    assert_eq!(locate(wildcard).await.unwrap(), CHALLENGE);

    let cycle = vec![alias(CHALLENGE, "b.test"), alias("b.test", CHALLENGE)];
    assert_eq!(locate(cycle).await.unwrap_err().cause, Cause::DnsPropagation);
}

#[tokio::test]
async fn every_server_that_responds_must_have_the_value() {
    let current = serve(vec![text("old"), text("new")]).await;
    let stale = serve(vec![text("old")]).await;
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();

    let servers = NameServers::Listed(vec![current, stale]);
    let location = Location::of_record(CHALLENGE, &servers).await.unwrap();
    assert_eq!(
        location.wait_for("new", Instant::now()).await.unwrap_err().reason,
        format!("the TXT record {CHALLENGE} did not appear on {stale}")
    );
    assert!(!location.lacks("new").await);
    assert!(location.lacks("other").await);

    let servers = NameServers::Listed(vec![current, silent.local_addr().unwrap()]);
    let location = Location::of_record(CHALLENGE, &servers).await.unwrap();
    assert_eq!(location.wait_for("new", Instant::now()).await, Ok(()));
}

#[tokio::test]
async fn a_slow_response_for_one_name_does_not_delay_the_others() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();

    // The server responds only once it has been queried for both names.
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        let mut waiting = std::collections::BTreeMap::new();
        while waiting.len() < 2 {
            let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
            let request = Message::from_vec(&buffer[..length]).unwrap();
            waiting.insert(request.queries[0].name.to_ascii(), (request, client));
        }

        for (owner, (request, client)) in waiting {
            let mut response = request.into_response();
            response.add_answer(record(owner.trim_end_matches('.'), text("new").data));
            socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        }
    });

    let values = ["a.test", "b.test"].map(|owner| {
        let location = Location {
            name: owner.to_string(),
            owner: name(owner),
            zone: Some(Zone::of_resolvers(&[address])),
        };
        (location, "new".to_string())
    });
    assert_eq!(Location::wait_for_all(&values, Instant::now()).await, Ok(()));
}

#[test]
fn only_a_referral_towards_the_name_is_followed() {
    let zone = Zone {
        apex: name("test"),
        servers: Vec::new(),
        is_recursive: false,
    };

    for (delegated, is_followed) in [("A.test", true), ("test", false), ("b.test", false)] {
        let mut response = Message::response(1, OpCode::Query);
        response.add_authority(record(delegated, RData::NS(NS(name("ns.a.test")))));
        response.add_additional(record("ns.a.test", RData::A(A(Ipv4Addr::new(192, 0, 2, 1)))));

        let child = zone.referral(&name(CHALLENGE), &response);
        assert_eq!(child.is_some(), is_followed, "{delegated}");
        if let Some(child) = child {
            assert_eq!(
                child.servers[0].addresses,
                [SocketAddr::from(([192, 0, 2, 1], 53))]
            );
        }
    }
}
