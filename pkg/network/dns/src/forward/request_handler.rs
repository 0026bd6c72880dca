//! Replies about names outside the cluster, composed and encoded by hickory-server.

use std::net::SocketAddr;

use async_trait::async_trait;
use futures::StreamExt;
use hickory_server::net::BufDnsStreamHandle;
use hickory_server::net::runtime::{Time, TokioTime};
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::ProtoError;
use hickory_server::proto::op::{Edns, Header, HeaderCounts, Message, ResponseCode};
use hickory_server::proto::rr::Record;
use hickory_server::proto::serialize::binary::{BinEncodable, BinEncoder};
use hickory_server::server::{Request, RequestHandler, ResponseHandle, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::{MessageResponse, MessageResponseBuilder};
use svcnet_dns_transport::Permit;

use super::lookup::Lookup;
use super::{Failure, Forwarder, Outcome};
use crate::wire::{self, Answer, HEADER, Query, Rcode, Reply, TCP_MAX};

/// The source of the answer to a query.
pub(crate) enum Source {
    /// The cache, or a failure that is already certain.
    Ready(Outcome),
    /// The upstreams, with a permit for a pending query.
    Upstreams(
        Forwarder,
        Lookup,
        #[expect(dead_code, reason = "freed on drop")] Permit,
    ),
}

/// One query for a name outside the cluster.
pub(crate) struct ExternalQuery {
    request: Request,
    /// The start of the reply: EDNS, and the CNAME records of ExternalName Services that point to the name.
    reply: Message,
    limit: usize,
    source: Source,
}

impl ExternalQuery {
    pub(crate) fn new(
        query: &Query<'_>,
        client: SocketAddr,
        protocol: Protocol,
        aliases: Option<Answer>,
        source: Source,
    ) -> Result<Self, ProtoError> {
        // Omit all other records: hickory rejects a message with a record that it cannot parse, such as an
        // EDNS option.
        let mut question = [&query.bytes()[..HEADER], query.raw_question()].concat();
        question[6..HEADER].fill(0);

        let answer = aliases.unwrap_or_else(|| Answer::empty(Rcode::NoError, false));
        let mut reply = Vec::new();
        wire::encode(
            query,
            Reply {
                answer: &answer,
                extended: None,
            },
            TCP_MAX,
            &mut reply,
        );

        Ok(Self {
            request: Request::from_bytes(question, client, protocol)?,
            reply: Message::from_vec(&reply)?,
            limit: match protocol {
                Protocol::Udp => query.udp_limit(),
                _ => TCP_MAX,
            },
            source,
        })
    }

    /// The encoded reply and its response code, once the answer is known.
    pub(crate) async fn reply(self) -> Option<(Vec<u8>, Rcode)> {
        let client = self.request.src();
        let (sender, mut replies) = BufDnsStreamHandle::new(client);
        let client = ResponseHandle::new(client, sender, self.request.protocol());

        let info = self.handle_request::<_, TokioTime>(&self.request, client).await;
        let (bytes, _) = replies.next().await?.into_parts();
        Some((bytes, info.response_code.into()))
    }
}

#[async_trait]
impl RequestHandler for ExternalQuery {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut client: R,
    ) -> ResponseInfo {
        let outcome = match &self.source {
            Source::Ready(outcome) => outcome.clone(),
            Source::Upstreams(forwarder, lookup, _) => forwarder.resolve(lookup.clone()).await,
        };

        let mut reply = self.reply.clone();
        match outcome {
            Ok(response) => response.add_to(&mut reply),
            Err(failure) => {
                // With NOERROR, the client would treat the aliases as the complete answer.
                reply.metadata.response_code = match failure {
                    Failure::Busy if reply.answers.is_empty() => ResponseCode::Refused,
                    _ => ResponseCode::ServFail,
                };
                if let Some(edns) = &mut reply.edns {
                    edns.options_mut().insert(failure.to_edns_option());
                }
            }
        }

        truncate(request, &mut reply, self.limit);
        client
            .send_response(response(request, &reply, reply.edns.as_ref()))
            .await
            .unwrap_or_else(|_| {
                let header = Header {
                    metadata: reply.metadata,
                    counts: HeaderCounts::default(),
                };
                header.into()
            })
    }
}

/// Removes the records that exceed `limit` bytes, and keeps the rest for old clients that never retry over
/// TCP. hickory's own truncation would drop the OPT record first, and set TC for missing additional records
/// (RFC 2181, 9).
fn truncate(request: &Request, reply: &mut Message, limit: usize) {
    let opt = reply.edns.as_ref().and_then(|edns| edns.to_bytes().ok());
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size((limit - opt.map_or(0, |opt| opt.len())) as u16);
    let Ok(written) = response(request, reply, None).destructive_emit(&mut encoder) else {
        return;
    };

    let counts = written.counts();
    let answers = usize::from(counts.answers);
    let authorities = usize::from(counts.authorities);
    reply.metadata.truncation |= answers < reply.answers.len() || authorities < reply.authorities.len();
    reply.answers.truncate(answers);
    reply.authorities.truncate(authorities);
    reply.additionals.truncate(counts.additionals.into());
}

type Records<'a> = std::slice::Iter<'a, Record>;

/// Converts `reply` for hickory-server, with the client's original question.
fn response<'a>(
    request: &'a Request,
    reply: &'a Message,
    edns: Option<&'a Edns>,
) -> MessageResponse<'a, 'a, Records<'a>, Records<'a>, Records<'a>, Records<'a>> {
    MessageResponseBuilder::new(&request.queries, edns).build(
        reply.metadata,
        &reply.answers,
        &reply.authorities,
        &[],
        &reply.additionals,
    )
}
