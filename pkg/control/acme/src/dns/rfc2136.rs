//! Dynamic updates (RFC 2136), signed with TSIG and sent over TCP.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::{self, DNSClass, Name, RData, RecordType};

use super::authority::apex;
use super::record::{Record, TTL_SECONDS, is_plain_name, parse_name};
use super::transport::{PORT, over_tcp, question};
use super::tsig::{Algorithm, Key, Verdict};
use crate::clock::now;
use crate::plan::{Cause, Error};
use crate::secret::Secret;

#[derive(PartialEq)]
pub(super) struct Rfc2136 {
    host: String,
    port: u16,
    key: Key,
}

impl Rfc2136 {
    pub(super) const KEYS: &[&str] = &["server", "tsig-key-name", "tsig-secret", "tsig-algorithm"];

    pub(super) fn parse(secret: &Secret) -> anyhow::Result<Self> {
        let (host, port) = parse_server(&secret.text("server"))
            .context("server must be the primary name server, as HOST or HOST:PORT")?;

        let name = secret
            .text("tsig-key-name")
            .trim_end_matches('.')
            .to_ascii_lowercase();
        ensure!(
            is_plain_name(&name),
            "tsig-key-name is missing, or not a DNS name"
        );

        let key = Key {
            name,
            algorithm: Algorithm::parse(&secret.text("tsig-algorithm"))?,
            secret: STANDARD.decode(secret.text("tsig-secret")).unwrap_or_default(),
        };
        ensure!(!key.secret.is_empty(), "tsig-secret is missing, or not in Base64");

        Ok(Self { host, port, key })
    }

    /// Adds to an RRset (section 2.5.1).
    pub(super) async fn create(&self, record: &Record) -> Result<(), Error> {
        self.update(record, DNSClass::IN, TTL_SECONDS).await
    }

    /// Deletes one record from an RRset (section 2.5.4).
    pub(super) async fn remove(&self, record: &Record) -> Result<(), Error> {
        self.update(record, DNSClass::NONE, 0).await
    }

    async fn update(&self, record: &Record, class: DNSClass, ttl: u32) -> Result<(), Error> {
        let name =
            parse_name(&record.name).map_err(|error| Error::new(Cause::DnsRefused, error.to_string()))?;
        let zone = self.zone(&name).await?;

        let text = TXT::try_from(record.value.clone())
            .map_err(|error| Error::new(Cause::DnsRefused, error.to_string()))?;
        let mut change = rr::Record::from_rdata(name, ttl, RData::TXT(text));
        change.dns_class = class;

        // An update has the zone in place of the question, and the changes in place of the authorities.
        let mut request = question(&zone, RecordType::SOA);
        request.metadata.op_code = OpCode::Update;
        request.add_authority(change);

        let response = self.exchange(&request).await?;
        match response.metadata.response_code {
            ResponseCode::NoError => Ok(()),
            code => Err(self.refusal(&format!("the update of {}", record.name), code)),
        }
    }

    /// Asks the server which of its zones contains the name. The query is signed, because the key may select
    /// one of several views.
    async fn zone(&self, name: &Name) -> Result<Name, Error> {
        let mut candidate = name.clone();
        while !candidate.is_root() {
            let response = self.exchange(&question(&candidate, RecordType::SOA)).await?;
            if !response.metadata.authoritative {
                break;
            }
            if let Some(zone) = apex(&candidate, &response) {
                return Ok(zone);
            }

            // A wildcard CNAME has answered instead of the zone.
            candidate = candidate.base_name();
        }

        let reason = format!("the name server {} has no zone that contains {name}", self.host);
        Err(Error::new(Cause::DnsRefused, reason))
    }

    /// Returns an authentic response, with the code NOERROR or NXDOMAIN.
    async fn exchange(&self, request: &Message) -> Result<Message, Error> {
        let (response, verdict) = self.send(request).await.map_err(|error| {
            let reason = format!("cannot reach the name server {}: {error:#}", self.host);
            Error::new(Cause::DnsUnavailable, reason)
        })?;

        let code = response.metadata.response_code;
        match verdict {
            Verdict::Rejected(reason) => {
                let reason = format!("the name server {} rejects the key: {reason}", self.host);
                Err(Error::new(Cause::DnsRefused, reason))
            }
            // Servers do not sign all of their errors.
            _ if !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) => {
                let names: Vec<String> = request
                    .queries
                    .iter()
                    .map(|query| query.name.to_ascii())
                    .collect();
                Err(self.refusal(&format!("a request for {}", names.concat()), code))
            }
            Verdict::Unauthentic => {
                let reason = format!(
                    "the response of the name server {} has no valid signature",
                    self.host
                );
                Err(Error::new(Cause::DnsUnavailable, reason))
            }
            Verdict::Authentic => Ok(response),
        }
    }

    async fn send(&self, request: &Message) -> anyhow::Result<(Message, Verdict)> {
        let signed = self.key.sign(request.clone(), now().unsigned_abs())?;
        let bytes = over_tcp(&self.host, self.port, &signed.bytes).await?;
        self.key.verify(&signed, &bytes, now().unsigned_abs())
    }

    fn refusal(&self, what: &str, code: ResponseCode) -> Error {
        let cause = match code {
            ResponseCode::ServFail => Cause::DnsUnavailable,
            _ => Cause::DnsRefused,
        };
        Error::new(
            cause,
            format!("the name server {} refuses {what}: {code}", self.host),
        )
    }
}

fn parse_server(text: &str) -> Option<(String, u16)> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if text.parse::<IpAddr>().is_err() => (host, port.parse().ok()?),
        _ => (text, PORT),
    };

    let host = host.trim_matches(['[', ']']);
    if host.parse::<IpAddr>().is_err() && !is_plain_name(host.trim_end_matches('.')) {
        return None;
    }
    Some((host.to_string(), port))
}

#[cfg(test)]
mod knot_tests;

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Creates a record at a server that sends an unsigned response with this code, or none.
    async fn failure(code: Option<ResponseCode>) -> Error {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut secret = Secret::opaque("dns");
        secret.set_data("server", listener.local_addr().unwrap().to_string().as_bytes());
        secret.set_data("tsig-key-name", b"acme");
        secret.set_data("tsig-secret", b"YWJj");

        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let length = stream.read_u16().await.unwrap();
            let mut request = vec![0; usize::from(length)];
            stream.read_exact(&mut request).await.unwrap();

            let Some(code) = code else {
                tokio::time::pause();
                return stream;
            };
            let id = Message::from_vec(&request).unwrap().metadata.id;
            let mut response = Message::response(id, OpCode::Query);
            response.metadata.response_code = code;

            let bytes = response.to_vec().unwrap();
            stream.write_u16(bytes.len().try_into().unwrap()).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
            stream
        };

        let provider = Rfc2136::parse(&secret).unwrap();
        let record = Record::example();
        let (result, _stream) = futures::future::join(provider.create(&record), server).await;
        result.unwrap_err()
    }

    #[tokio::test]
    async fn only_an_explicit_refusal_rules_out_that_the_record_exists() {
        for (code, cause, reason) in [
            (Some(ResponseCode::Refused), Cause::DnsRefused, "refuses"),
            (Some(ResponseCode::ServFail), Cause::DnsUnavailable, "refuses"),
            (
                Some(ResponseCode::NoError),
                Cause::DnsUnavailable,
                "no valid signature",
            ),
            (None, Cause::DnsUnavailable, "no response"),
        ] {
            let error = failure(code).await;
            assert_eq!(error.cause, cause, "{code:?}");
            assert!(error.reason.contains(reason), "{}", error.reason);
        }
    }
}
