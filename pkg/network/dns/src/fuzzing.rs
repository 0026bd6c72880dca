//! Entry points for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`. No message from a client or
//! an upstream may crash the server, and its replies must be parseable by other implementations.
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "panics are findings")]

use std::sync::OnceLock;
use std::time::Instant;

use futures::FutureExt;
use hickory_proto::op::Message;
use hickory_server::net::xfer::Protocol;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};

use crate::config::PodRecords;
use crate::entries::{Entries, Resolution};
use crate::forward::{ExternalQuery, Response, Source};
use crate::name::Name;
use crate::wire::{Query, Rcode, RecordType, Refusal, Reply, TCP_MAX, encode, encode_header_only};
use crate::zone::{Question, Settings, Verdict, View, Zone};

/// A zone with Services of every kind.
fn zone() -> &'static Zone {
    static ZONE: OnceLock<Zone> = OnceLock::new();
    ZONE.get_or_init(|| {
        let zone = Zone::empty(Settings {
            apex: "cluster.local".parse().unwrap(),
            ttl: 30,
            servers: ["10.96.0.10".parse().unwrap()].into(),
            pods: PodRecords::Verified,
        });
        let plan = view().plan(&zone);
        zone.with(plan, 7).into_synced()
    })
}

fn view() -> View {
    let mut view = View::default();
    let namespace: Namespace = serde_json::from_value(json!({"metadata": {"name": "default"}})).unwrap();
    view.apply_namespace(&namespace);

    let ports = json!([
        {"name": "http", "port": 80, "protocol": "TCP"},
        {"name": "dns", "port": 53, "protocol": "UDP"},
    ]);
    for (name, spec) in [
        (
            "web",
            json!({"clusterIP": "10.96.0.20", "clusterIPs": ["10.96.0.20", "fd00:96::20"], "ports": ports}),
        ),
        (
            "db",
            json!({"clusterIP": "None", "clusterIPs": ["None"], "ports": ports}),
        ),
        (
            "out",
            json!({"type": "ExternalName", "externalName": "www.example.com"}),
        ),
        (
            "alias",
            json!({"type": "ExternalName", "externalName": "web.default.svc.cluster.local"}),
        ),
    ] {
        view.apply_service(&service(name, spec));
    }

    let endpoints: Vec<Value> = (1..60)
        .map(|i| json!({"addresses": [format!("10.244.1.{i}")], "hostname": format!("db-{i}")}))
        .collect();
    let slice: EndpointSlice = serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "db-1", "labels": {"kubernetes.io/service-name": "db"}},
        "addressType": "IPv4",
        "endpoints": endpoints,
        "ports": ports,
    }))
    .unwrap();
    view.apply_slice(&slice);

    view
}

fn service(name: &str, spec: Value) -> Service {
    let service = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
    serde_json::from_value(service).unwrap()
}

/// Parses and answers a client's message.
pub fn client(data: &[u8]) {
    let mut out = Vec::new();
    let query = match Query::parse(data) {
        Ok(query) => query,
        Err(Refusal::Ignore) => return,
        Err(_) => {
            encode_header_only(data, Rcode::FormErr, &mut out);
            Message::from_vec(&out).expect("a valid header");
            return;
        }
    };

    let question = Question {
        name: query.name(),
        record_type: query.record_type,
        rotation: u32::from(query.id()),
    };

    if let Verdict::Ours { answer, .. } = zone().answer(question) {
        for limit in [query.udp_limit(), TCP_MAX] {
            out.clear();
            let reply = Reply {
                answer: &answer,
                extended: None,
            };
            encode(&query, reply, limit, &mut out);

            assert!(out.len() <= limit, "{} bytes exceed {limit}", out.len());
            let parsed = Message::from_vec(&out).expect("a valid reply");
            assert_eq!(parsed.metadata.id, query.id());
            assert_eq!(parsed.queries.len(), 1);
        }
    }
}

/// Replies to a client with an upstream's message. `data` holds its flags, the counts of three sections, and
/// everything after the question.
pub fn upstream(data: &[u8]) {
    let Some((flags, rest)) = data.split_first_chunk::<2>() else {
        return;
    };
    let Some((counts, rest)) = rest.split_first_chunk::<6>() else {
        return;
    };

    let query_bytes =
        b"\x00\x07\x01\x00\x00\x01\x00\x00\x00\x00\x00\x01\x03www\x07example\x03com\x00\x00\x01\x00\x01\
                  \x00\x00\x29\x04\xd0\x00\x00\x00\x00\x00\x00";
    let query = Query::parse(query_bytes).expect("a question");

    let mut message = query_bytes[..2].to_vec();
    message.extend([(flags[0] & 0x07) | 0x80, flags[1], 0, 1]);
    message.extend(counts);
    message.extend(query.raw_question());
    message.extend(rest);

    let Some(response) = Response::parse(message, Instant::now()) else {
        return;
    };

    let alias: crate::name::Name = "out.default.svc.cluster.local".parse().unwrap();
    let question = Question {
        name: alias.wire(),
        record_type: query.record_type,
        rotation: 0,
    };
    let Verdict::Ours { answer, .. } = zone().answer(question) else {
        panic!("a name of the cluster")
    };

    let outcome = Ok(response.into());
    for (protocol, limit) in [(Protocol::Udp, query.udp_limit()), (Protocol::Tcp, TCP_MAX)] {
        for aliases in [None, Some(answer.clone())] {
            let client = ([10, 244, 1, 2], 40000).into();
            let source = Source::Ready(outcome.clone());
            let external = ExternalQuery::new(&query, client, protocol, aliases, source).expect("a question");
            let (reply, rcode) = external.reply().now_or_never().flatten().expect("a reply");

            assert!(reply.len() <= limit);
            let reparsed = Response::parse(reply, Instant::now()).expect("a valid reply");
            assert_eq!(reparsed.rcode, rcode);
            assert_eq!(outcome.as_ref().map(|response| response.rcode), Ok(rcode));
        }
    }
}

/// The first line is a name to query, and the rest a key of `coredns-custom`, of both kinds.
pub fn corefile(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let (name, text) = text.split_once('\n').unwrap_or_default();
    let name: Name = name.parse().unwrap_or_else(|_| Name::root());

    for key in ["a.server", "a.override"] {
        let files = [(key.to_string(), text.to_string())].into();
        let Ok((entries, _)) = Entries::parse(&files, zone().apex(), &[]) else {
            continue;
        };

        for record_type in [RecordType::A, RecordType::PTR, RecordType::ANY] {
            let message = [
                b"\0\x01\0\0\0\x01\0\0\0\0\0\0",
                name.wire(),
                &record_type.0.to_be_bytes(),
                &[0, 1],
            ]
            .concat();
            let query = Query::parse(&message).expect("a valid query");

            let question = Question {
                name: name.wire(),
                record_type,
                rotation: 0,
            };
            let Resolution::Local(answer, _) = entries.resolve(zone(), question) else {
                continue;
            };
            if let Verdict::Ours {
                answer: own,
                chase: None,
                ..
            } = zone().answer(question)
            {
                assert!(
                    entries.may_apply(name.wire()) || own == answer,
                    "the fast path differs"
                );
            }

            let mut out = Vec::new();
            encode(
                &query,
                Reply {
                    answer: &answer,
                    extended: None,
                },
                TCP_MAX,
                &mut out,
            );
            Message::from_vec(&out).expect("a valid reply");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        over_seeds("dns", client);
        over_seeds("dns_upstream", upstream);
        over_seeds("corefile", corefile);
    }
}
