//! An upstream's response.

use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query as Question, ResponseCode};
use hickory_proto::rr::{RData, Record};

use crate::wire::{Rcode, decode_response};

/// Maximum cache lifetime of a positive response, in seconds.
const POSITIVE_TTL_MAX: u32 = 3600;
/// Maximum cache lifetime of a negative response, in seconds.
const NEGATIVE_TTL_MAX: u32 = 1800;
/// Cache lifetime of a negative response that has no SOA record to specify one.
const NEGATIVE_TTL_DEFAULT: u32 = 5;
/// Cache lifetime of failures: long enough to protect a broken upstream, and short enough for clients to
/// notice its recovery.
const FAILURE_TTL: u32 = 5;

/// An upstream's response. It stays in wire format, because parsed records take many times the memory.
#[derive(Debug)]
pub(crate) struct Response {
    bytes: Vec<u8>,
    received: Instant,
    pub(crate) rcode: Rcode,
    /// Whether the response has no answer records.
    pub(crate) is_negative: bool,
    /// How long to cache the response; zero disables caching.
    pub(crate) lifetime: Duration,
}

impl Response {
    /// Returns `None` if the message does not parse.
    pub(crate) fn parse(bytes: Vec<u8>, received: Instant) -> Option<Self> {
        let message = decode_response(&bytes)?;
        let rcode = Rcode::from(message.metadata.response_code);
        Some(Self {
            rcode,
            is_negative: rcode != Rcode::NoError || message.answers.is_empty(),
            lifetime: Duration::from_secs(lifetime(&message).into()),
            bytes,
            received,
        })
    }

    /// Whether the response is conclusive, so that no other upstream needs to be queried.
    pub(crate) fn is_conclusive(&self) -> bool {
        matches!(self.rcode, Rcode::NoError | Rcode::NxDomain)
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The time until the response leaves the cache.
    pub(super) fn remaining(&self) -> Duration {
        self.lifetime.saturating_sub(self.received.elapsed())
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds the upstream's records, response code, and AD and TC flags to a reply. The query may be for the
    /// same name in any letter case, for an alias that points to it, or for a name that was rewritten to it.
    pub(crate) fn add_to(&self, reply: &mut Message) {
        // This cannot fail: the message was parsed before.
        let Some(upstream_response) = decode_response(&self.bytes) else {
            return;
        };

        let age = u32::try_from(self.received.elapsed().as_secs()).unwrap_or(u32::MAX);
        let alias = reply.answers.last().and_then(|record| match &record.data {
            RData::CNAME(target) => Some(&target.0),
            _ => None,
        });
        let expected = alias.or(reply.queries.first().map(Question::name)).cloned();
        let queried = upstream_response.queries.first().map(Question::name);
        let is_rewritten = queried != expected.as_ref();

        let sections = [
            (upstream_response.answers, &mut reply.answers),
            (upstream_response.authorities, &mut reply.authorities),
            (upstream_response.additionals, &mut reply.additionals),
        ];
        for (records, section) in sections {
            section.reserve(records.len());
            for mut record in records {
                record.decrement_ttl(age);
                // Restore the client's name, in its letter case.
                if let Some(name) = &expected
                    && queried == Some(&record.name)
                {
                    record.name = name.clone();
                }
                section.push(record);
            }
        }

        reply.metadata.authentic_data = upstream_response.metadata.authentic_data && !is_rewritten;
        reply.metadata.truncation = upstream_response.metadata.truncation;
        // Extended codes concern only the exchange with the upstream. Their low bits alone have another
        // meaning: BADVERS (16) would become NOERROR (RFC 6891, 6.1.3).
        reply.metadata.response_code = match upstream_response.metadata.response_code {
            code if code.high() == 0 => code,
            _ => ResponseCode::ServFail,
        };
    }
}

impl From<ResponseCode> for Rcode {
    /// Rare codes count as an upstream's failure.
    fn from(code: ResponseCode) -> Self {
        match code {
            ResponseCode::NoError => Self::NoError,
            ResponseCode::FormErr => Self::FormErr,
            ResponseCode::NXDomain => Self::NxDomain,
            ResponseCode::NotImp => Self::NotImp,
            ResponseCode::Refused => Self::Refused,
            _ => Self::ServFail,
        }
    }
}

/// A TTL with the highest bit set counts as 0 (RFC 2181, 8).
fn ttl(record: &Record) -> u32 {
    if record.ttl > i32::MAX as u32 {
        0
    } else {
        record.ttl
    }
}

/// How many seconds to cache an answer.
fn lifetime(message: &Message) -> u32 {
    if message.metadata.truncation {
        return 0;
    }

    let positive = message.answers.iter().map(ttl).min();
    let soa_ttl = message.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(ttl(record).min(soa.minimum)),
        _ => None,
    });
    let negative = soa_ttl.unwrap_or(NEGATIVE_TTL_DEFAULT).min(NEGATIVE_TTL_MAX);

    match (message.metadata.response_code, positive) {
        (ResponseCode::NoError, Some(ttl)) => ttl.min(POSITIVE_TTL_MAX),
        // An alias whose target does not exist: neither part may outlive its TTL.
        (ResponseCode::NXDomain, Some(ttl)) => ttl.min(negative),
        (ResponseCode::NoError | ResponseCode::NXDomain, None) => negative,
        (ResponseCode::ServFail, _) => FAILURE_TTL,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures::FutureExt;
    use hickory_proto::rr::Name;
    use hickory_proto::rr::rdata::SOA;
    use hickory_server::net::xfer::Protocol;

    use super::super::{ExternalQuery, Source};
    use super::*;
    use crate::wire::{Edns, Query};

    const QUESTION: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x03big\0\0\x01\0\x01";

    fn response(code: ResponseCode, ttls: &[u32], soa_minimum: Option<u32>) -> Response {
        let mut message = Message::from_vec(QUESTION).unwrap().into_response();
        message.metadata.response_code = code;
        let name: Name = "big.".parse().unwrap();

        for (&ttl, number) in ttls.iter().zip(0..) {
            let address = Ipv4Addr::new(192, 0, 2, number);
            message
                .answers
                .push(Record::from_rdata(name.clone(), ttl, RData::A(address.into())));
        }
        if let Some(minimum) = soa_minimum {
            let soa = SOA::new(name.clone(), name.clone(), 1, 0, 0, 0, minimum);
            message
                .authorities
                .push(Record::from_rdata(name, u32::MAX / 2, RData::SOA(soa)));
        }

        Response::parse(message.to_vec().unwrap(), Instant::now()).unwrap()
    }

    #[test]
    fn lifetimes_are_bounded() {
        for (code, ttls, soa_minimum, seconds) in [
            (ResponseCode::NoError, &[60, 90][..], None, 60),
            (ResponseCode::NoError, &[86_400], None, 3600),
            (ResponseCode::NoError, &[0], None, 0),
            (ResponseCode::NoError, &[u32::MAX], None, 0),
            (ResponseCode::NoError, &[], Some(90), 90),
            (ResponseCode::NXDomain, &[60], Some(90), 60),
            (ResponseCode::NXDomain, &[], Some(7200), 1800),
            (ResponseCode::NXDomain, &[], None, 5),
            (ResponseCode::ServFail, &[], None, 5),
            (ResponseCode::Refused, &[], None, 0),
        ] {
            let lifetime = response(code, ttls, soa_minimum).lifetime;
            assert_eq!(lifetime.as_secs(), seconds, "{code} {ttls:?} {soa_minimum:?}");
        }
    }

    #[test]
    fn dnssec_records_are_cached_and_relayed_unchanged_and_tsig_is_dropped() {
        const TSIG: &[u8] = b"\0\0\xfa\0\xff\0\0\0\0\0\x11\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

        for (what, code, data) in [
            ("KEY with a reserved flag", 25, &b"\x20\0\x03\x0dkey"[..]),
            ("DS", 43, b"\0\x01\xfd\xfddigest"),
            (
                "RRSIG",
                46,
                b"\0\x01\x0d\x01\0\0\0\x3c\0\0\0\x02\0\0\0\x01\0\x01\x03BiG\0signature",
            ),
            ("NSEC with a padded bitmap", 47, b"\x01A\x03big\0\0\x02\x40\0"),
            ("DNSKEY of another protocol", 48, b"\x01\0\x04\x0dkey"),
            ("NSEC3 with an unknown hash", 50, b"\x02\0\0\0\0\x01h\0\x01\x40"),
            ("NSEC3PARAM with an unknown flag", 51, b"\x01\x80\0\0\0"),
        ] {
            let fields = [0xc0, 12, 0, code, 0, 1, 0, 0, 0, 60, 0, data.len() as u8];
            let mut bytes = [QUESTION, &fields, data, TSIG].concat();
            bytes[2..12].copy_from_slice(b"\x81\x80\0\x01\0\x01\0\0\0\x01");

            let response = Response::parse(bytes, Instant::now()).expect(what);
            assert_eq!(response.lifetime.as_secs(), 60, "{what}");

            let mut reply = Message::from_vec(QUESTION).unwrap().into_response();
            response.add_to(&mut reply);
            assert!(reply.to_vec().unwrap().ends_with(data), "{what}");
        }
    }

    /// Relays a response with `count` records to a client, and returns the reply.
    fn relay(count: usize, protocol: Protocol, payload: Option<u16>) -> Message {
        let mut query = Query::parse(QUESTION).unwrap();
        query.edns = payload.map(|payload| Edns {
            payload,
            dnssec_ok: true,
            version: 0,
        });

        let upstream_response = response(ResponseCode::NoError, &vec![60; count], None);
        let client = ([10, 244, 1, 2], 40000).into();
        let external = ExternalQuery::new(
            &query,
            client,
            protocol,
            None,
            Source::Ready(Ok(upstream_response.into())),
        )
        .unwrap();
        let (bytes, _) = external.reply().now_or_never().unwrap().unwrap();
        assert!(protocol == Protocol::Tcp || bytes.len() <= query.udp_limit());

        let message = Message::from_vec(&bytes).unwrap();
        assert_eq!(message.edns.is_some(), payload.is_some());
        assert!(message.edns.as_ref().is_none_or(|edns| edns.flags().dnssec_ok));
        message
    }

    #[test]
    fn a_client_gets_the_records_that_fit() {
        for (count, protocol, payload, expected_count, is_truncated) in [
            (100, Protocol::Udp, None, 30, true),
            (100, Protocol::Udp, Some(512), 29, true),
            (100, Protocol::Udp, Some(4096), 74, true),
            (100, Protocol::Tcp, None, 100, false),
            (3, Protocol::Udp, None, 3, false),
        ] {
            let reply = relay(count, protocol, payload);
            assert_eq!(reply.answers.len(), expected_count, "{protocol} {payload:?}");
            assert_eq!(reply.metadata.truncation, is_truncated, "{protocol} {payload:?}");
        }
    }
}
