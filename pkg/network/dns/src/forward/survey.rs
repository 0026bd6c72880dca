//! Queries every upstream for one name. That changes neither the cache nor the health of the upstreams.

use std::net::IpAddr;

use futures::future::join_all;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RData;

use super::Forwarder;
use super::exchange::exchange;
use super::lookup::Lookup;
use super::upstream::Upstream;
use crate::inspect::{Forwarding, Reply, ResolverReplies};
use crate::name::Name;
use crate::wire::{Rcode, RecordType, decode_response};

impl Forwarder {
    pub(crate) async fn survey(&self, name: &Name) -> Forwarding {
        let cached = self.cached(&Lookup::plain(name.wire(), RecordType::A).via(self.inner.id));
        let upstreams = self.inner.upstreams.load_full();
        let queries = upstreams.iter().map(|upstream| async move {
            let (a, aaaa) = tokio::join!(
                query(upstream, name, RecordType::A),
                query(upstream, name, RecordType::AAAA)
            );
            ResolverReplies {
                address: upstream.address,
                uses_tls: upstream.resolver.uses_tls(),
                a,
                aaaa,
            }
        });

        Forwarding {
            source: self.source().to_string(),
            cached: cached.map(|response| (classify(response.bytes()), response.remaining().as_secs())),
            resolvers: join_all(queries).await,
        }
    }
}

async fn query(upstream: &Upstream, name: &Name, record_type: RecordType) -> Reply {
    if upstream.is_looping() {
        return Reply::Silent("it forwards queries back to the cluster DNS".to_string());
    }

    let lookup = Lookup::plain(name.wire(), record_type);
    let reply = match exchange(upstream, &lookup).await {
        Ok(bytes) => classify(&bytes),
        Err(error) => Reply::Silent(error.to_string()),
    };
    if matches!(reply, Reply::Error(_))
        && let Ok(bytes) = exchange(upstream, &lookup.unvalidated()).await
        && matches!(classify(&bytes), Reply::Addresses(_))
    {
        return Reply::Bogus;
    }
    reply
}

fn classify(bytes: &[u8]) -> Reply {
    let Some(message) = decode_response(bytes) else {
        return Reply::Error("a malformed message".to_string());
    };

    let mut addresses = Vec::new();
    let mut alias = None;
    for record in &message.answers {
        match &record.data {
            RData::A(address) => addresses.push(IpAddr::V4(address.0)),
            RData::AAAA(address) => addresses.push(IpAddr::V6(address.0)),
            RData::CNAME(target) => alias = Some(target.0.to_ascii()),
            _ => {}
        }
    }

    let flags = &message.metadata;
    match (flags.response_code, alias) {
        _ if flags.truncation => Reply::Truncated,
        (ResponseCode::NoError, _) if !addresses.is_empty() => Reply::Addresses(addresses),
        (ResponseCode::NoError | ResponseCode::NXDomain, Some(alias)) => Reply::Alias(alias),
        (ResponseCode::NoError, None) if !flags.recursion_available && !flags.authoritative => {
            Reply::Referral
        }
        (ResponseCode::NoError, None) => Reply::NoData,
        (ResponseCode::NXDomain, None) => Reply::NoName,
        (code, _) => Reply::Error(Rcode::from(code).as_str().to_string()),
    }
}
