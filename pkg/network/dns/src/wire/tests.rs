//! Checks this codec against hickory, in both directions.

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query as HickoryQuery, ResponseCode};
use hickory_proto::rr::{DNSClass, Name as HickoryName, RecordType as HickoryType};
use proptest::prelude::*;

use super::*;
use crate::name::Name;

fn encode_query(name: &str, record_type: HickoryType, edns: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(HickoryQuery::query(
        HickoryName::from_ascii(name).unwrap(),
        record_type,
    ));

    if let Some(payload) = edns {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        message.set_edns(edns);
    }
    message.to_vec().unwrap()
}

fn a_record(owner: Owner, last: u8) -> Record {
    Record {
        owner,
        ttl: 30,
        data: Data::A([10, 0, 0, last].into()),
    }
}

fn round_trip(query: &[u8], answer: &Answer, limit: usize) -> Message {
    let query = Query::parse(query).unwrap();
    let mut out = Vec::new();
    encode(
        &query,
        Reply {
            answer,
            extended: None,
        },
        limit,
        &mut out,
    );

    assert!(out.len() <= limit);
    Message::from_vec(&out).unwrap()
}

#[test]
fn questions_parse() {
    let bytes = encode_query("WWW.Example.com.", HickoryType::AAAA, Some(4096));
    let query = Query::parse(&bytes).unwrap();

    assert_eq!(query.name(), b"\x03www\x07example\x03com\x00");
    assert_eq!(query.id(), 4711);
    assert_eq!(query.record_type, RecordType::AAAA);
    assert_eq!(query.class, 1);

    assert_eq!(
        query.edns,
        Some(super::Edns {
            payload: 4096,
            dnssec_ok: false,
            version: 0
        })
    );
    assert_eq!(query.udp_limit(), UDP_MAX);

    assert_eq!(
        Query::parse(&encode_query("a.", HickoryType::A, None))
            .unwrap()
            .udp_limit(),
        512
    );
    assert_eq!(
        Query::parse(&encode_query("a.", HickoryType::A, Some(10)))
            .unwrap()
            .udp_limit(),
        512
    );
}

/// Why a valid query is rejected after a change to its bytes.
fn refusal_after(change: fn(&mut Vec<u8>)) -> Refusal {
    let mut bytes = encode_query("www.example.com.", HickoryType::A, Some(1232));
    change(&mut bytes);
    Query::parse(&bytes).unwrap_err()
}

#[test]
fn invalid_questions_are_rejected() {
    assert_eq!(refusal_after(|b| b.truncate(11)), Refusal::Ignore);
    assert_eq!(refusal_after(|b| b[2] |= 0x80), Refusal::Ignore);
    assert_eq!(refusal_after(|b| b[2] |= 0x28), Refusal::Opcode);
    assert_eq!(refusal_after(|b| b[5] = 0), Refusal::Malformed);
    assert_eq!(refusal_after(|b| b[5] = 2), Refusal::Malformed);
    assert_eq!(refusal_after(|b| b.truncate(12)), Refusal::Malformed);
    assert_eq!(refusal_after(|b| b.truncate(30)), Refusal::Malformed);
    assert_eq!(refusal_after(|b| b[12] = 0xc0), Refusal::Malformed);
    assert_eq!(refusal_after(|b| b[12] = 64), Refusal::Malformed);
    assert_eq!(refusal_after(|b| b[11] = 2), Refusal::Malformed);

    // A query may not have two OPT records.
    assert_eq!(
        refusal_after(|b| {
            b[11] = 2;
            b.extend_from_slice(&[0, 0, 41, 4, 0, 0, 0, 0, 0, 0, 0]);
        }),
        Refusal::Malformed
    );
}

fn record(data: Data) -> Record {
    Record {
        owner: Owner::Question,
        ttl: 30,
        data,
    }
}

/// An answer with a record of each kind.
fn answer_with_all_types() -> Answer {
    let zone: Name = "cluster.local".parse().unwrap();
    let host: Name = "db-0.db.prod.svc.cluster.local".parse().unwrap();
    let soa = Soa {
        zone: zone.clone(),
        server: "ns.dns.cluster.local".parse().unwrap(),
        mailbox: "hostmaster.cluster.local".parse().unwrap(),
        serial: 7,
        minimum: 30,
    };

    Answer {
        records: vec![
            a_record(Owner::Question, 1),
            record(Data::Aaaa("fd00::1".parse().unwrap())),
            record(Data::Cname(host.clone())),
            record(Data::Srv {
                weight: 50,
                port: 80,
                target: host.clone(),
            }),
            record(Data::Ptr("elsewhere.example.com".parse().unwrap())),
            record(Data::Ns("ns.example.com".parse().unwrap())),
            record(Data::Txt("1.1.0")),
        ],
        authority: vec![Record {
            owner: Owner::Name(zone),
            ttl: 30,
            data: Data::Soa(soa.into()),
        }],
        additional: vec![a_record(Owner::Name(host), 2)],
        ..Answer::empty(Rcode::NoError, true)
    }
}

#[test]
fn hickory_reads_every_type_of_record() {
    let answer = answer_with_all_types();
    let message = round_trip(
        &encode_query("DB.prod.svc.Cluster.local.", HickoryType::A, Some(1232)),
        &answer,
        UDP_MAX,
    );

    assert!(message.metadata.authoritative);
    assert!(message.metadata.recursion_available);
    assert_eq!(
        message.queries[0].name().to_ascii(),
        "DB.prod.svc.Cluster.local.",
        "the client's own case"
    );

    let texts: Vec<String> = message.answers.iter().map(|r| r.data.to_string()).collect();
    assert_eq!(
        texts,
        [
            "10.0.0.1",
            "fd00::1",
            "db-0.DB.prod.svc.Cluster.local.",
            "0 50 80 db-0.db.prod.svc.cluster.local.",
            "elsewhere.example.com.",
            "ns.example.com.",
            "1.1.0"
        ]
    );
    assert!(
        message
            .answers
            .iter()
            .all(|r| r.ttl == 30 && r.dns_class == DNSClass::IN)
    );

    assert_eq!(message.authorities[0].name.to_ascii(), "Cluster.local.");
    assert!(
        message.authorities[0]
            .data
            .to_string()
            .contains("7 7200 1800 86400 30")
    );
    assert_eq!(
        message.additionals[0].name.to_ascii(),
        "db-0.DB.prod.svc.Cluster.local."
    );
    assert_eq!(
        message.edns.as_ref().map(hickory_proto::op::Edns::max_payload),
        Some(1232)
    );
}

#[test]
fn long_answers_are_truncated_and_flagged() {
    let answer = Answer {
        records: (0..200).map(|last| a_record(Owner::Question, last)).collect(),
        ..Answer::empty(Rcode::NoError, true)
    };

    for (edns, limit, count) in [(None, 512, 29), (Some(1232), UDP_MAX, 73)] {
        let message = round_trip(
            &encode_query("db.prod.svc.cluster.local.", HickoryType::A, edns),
            &answer,
            limit,
        );
        assert!(message.metadata.truncation);
        assert_eq!(message.answers.len(), count);
        assert_eq!(message.edns.is_some(), edns.is_some());
    }

    let complete = round_trip(
        &encode_query("db.prod.svc.cluster.local.", HickoryType::A, None),
        &answer,
        TCP_MAX,
    );
    assert!(!complete.metadata.truncation);
    assert_eq!(complete.answers.len(), 200);

    // Additional records are omitted without the TC flag.
    let answer = Answer {
        additional: answer.records,
        ..Answer::empty(Rcode::NoError, true)
    };
    let message = round_trip(
        &encode_query("db.prod.svc.cluster.local.", HickoryType::A, None),
        &answer,
        512,
    );
    assert!(!message.metadata.truncation);
    assert_eq!(message.additionals.len(), 29);
}

#[test]
fn extended_errors_require_edns() {
    let extended = Extended {
        code: 22,
        text: "no upstream.",
    };

    let bytes = encode_query("a.", HickoryType::A, Some(1232));
    let query = Query::parse(&bytes).unwrap();
    let mut out = Vec::new();
    let answer = Answer::empty(Rcode::BadVers, false);

    encode(
        &query,
        Reply {
            answer: &answer,
            extended: Some(&extended),
        },
        UDP_MAX,
        &mut out,
    );
    let message = Message::from_vec(&out).unwrap();
    assert_eq!(u16::from(message.metadata.response_code), 16);
    assert!(out.ends_with(b"\x00\x0f\x00\x0e\x00\x16no upstream."));

    let mut out = Vec::new();
    encode_header_only(&bytes, Rcode::FormErr, &mut out);
    let message = Message::from_vec(&out).unwrap();
    assert_eq!(message.metadata.id, 4711);
    assert_eq!(message.metadata.response_code, ResponseCode::FormErr);
}

proptest! {
    #[test]
    fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        _ = Query::parse(&bytes);
    }

    /// Changed messages reach more code than random bytes.
    #[test]
    fn no_mutation_panics(
        at in prop::collection::vec((0..80_usize, any::<u8>()), 0..6),
        cut in 0..80_usize,
        edns in prop::option::of(Just(1232_u16)),
    ) {
        let name = "_http._tcp.web.default.svc.cluster.local.";
        let mut bytes = encode_query(name, HickoryType::SRV, edns);
        bytes.truncate(bytes.len() - cut.min(bytes.len()));
        for (at, byte) in at {
            if let Some(target) = bytes.get_mut(at) {
                *target = byte;
            }
        }

        if let Ok(query) = Query::parse(&bytes) {
            let answer = Answer {
                records: vec![
                    a_record(Owner::Question, 1),
                    a_record(Owner::Name("x.cluster.local".parse().unwrap()), 2),
                ],
                ..Answer::empty(Rcode::NoError, true)
            };
            let mut out = Vec::new();
            encode(&query, Reply { answer: &answer, extended: None }, 512, &mut out);
            prop_assert!(out.len() <= 512);
            prop_assert!(Message::from_vec(&out).is_ok());
        }
    }
}
