//! What servers request from each other's API, below [`REPORT_PATH`]. The client verifies the server by the
//! hash of the cluster's CA in its token, as an agent does.
//!
//! | path | caller | response |
//! |---|---|---|
//! | `/join` | holds the servers' token | [`Invitation`] |
//! | `/standing` | is authenticated | [`PeerStatus`]; needs no quorum |

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::join_all;
use http::{Request, StatusCode, Uri};
use kube::client::Body;
use rustls::CertificateError;
use serde::{Deserialize, Serialize};
use svcnet_model::wellknown::API_PORT;
use svcnet_runtime::connect;
use svcnet_runtime::join::JoinToken;
use tokio::time::timeout;

use crate::REPORT_PATH;
use crate::record::{Peer, Record};
use crate::tls::Authority;

/// A server without a quorum needs eight seconds to say so.
const INVITATION_TIMEOUT: Duration = Duration::from_secs(10);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Everything that a further server needs to become a member.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Invitation {
    pub(crate) authority: Authority,
    pub(crate) cluster_id: u64,
    pub(crate) generation: u64,
    pub(crate) members: Vec<Peer>,
    #[serde(default)]
    pub(crate) former_members: Vec<Peer>,
    pub(crate) settings: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PeerStatus {
    pub(crate) cluster_id: Option<u64>,
    pub(crate) generation: u64,
    pub(crate) has_quorum: bool,
    /// The learners that this server reaches at both of their ports.
    pub(crate) reachable_learners: Vec<u64>,
    /// Why this server's member crashes at every start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) crash: Option<String>,
}

/// The status of the server at a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) status: PeerStatus,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("{0}")]
    Unavailable(String),
    #[error(
        "it does not accept the token: an additional server needs the servers' token, which `svcnet token \
         create --role server` prints there (--token-file)"
    )]
    WrongToken,
    #[error("the token belongs to another cluster, because its CA hash does not match (--token-file)")]
    OtherCluster,
    #[error("it has no managed etcd: start it with --cluster-init first, or share its --datastore-endpoint")]
    NotManaged,
}

/// The API of another server.
pub(crate) struct Server {
    client: kube::Client,
}

impl Server {
    pub(crate) fn new(url: &str, token: &str) -> anyhow::Result<Self> {
        let hash = ca_hash(token).context(
            "the token is not of the form K10<64 hex digits>::<secret>, so the server cannot be verified; \
             `svcnet token create --role server` prints the whole token (--token)",
        )?;
        let mut ca_sha256 = [0; 32];
        for (index, byte) in ca_sha256.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&hash[2 * index..2 * index + 2], 16)?;
        }

        let url = parse_server(url)?;
        let client = connect::pinned_client(&[url], ca_sha256, token.trim())?;
        Ok(Self { client })
    }

    pub(crate) async fn invitation(&self) -> Result<Invitation, RequestError> {
        let body = self.get("join", INVITATION_TIMEOUT).await?;
        serde_json::from_slice(&body).map_err(|_| RequestError::NotManaged)
    }

    pub(crate) async fn peer_status(&self) -> Result<PeerStatus, RequestError> {
        let body = self.get("standing", STATUS_TIMEOUT).await?;
        serde_json::from_slice(&body).map_err(|_| RequestError::NotManaged)
    }

    async fn get(&self, endpoint: &str, limit: Duration) -> Result<Vec<u8>, RequestError> {
        let request = Request::get(format!("{REPORT_PATH}/{endpoint}"))
            .body(Body::empty())
            .map_err(|error| RequestError::Unavailable(error.to_string()))?;
        let (code, body) = timeout(limit, self.send(request))
            .await
            .map_err(|_| RequestError::Unavailable(format!("no response within {limit:?}")))?
            .map_err(|error| connection_error(&error))?;

        match code {
            StatusCode::OK => Ok(body),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(RequestError::WrongToken),
            StatusCode::NOT_FOUND => Err(RequestError::NotManaged),
            _ => Err(RequestError::Unavailable(format!(
                "it responds with {code}; has its etcd a quorum?"
            ))),
        }
    }

    async fn send(&self, request: Request<Body>) -> Result<(StatusCode, Vec<u8>), kube::Error> {
        let (head, body) = self.client.send(request).await?.into_parts();
        Ok((head.status, body.collect_bytes().await?.to_vec()))
    }
}

/// Queries the status of the servers of some members. Those that do not respond are omitted.
pub(crate) async fn query_all(record: &Record, peers: &[Peer], token: &str) -> Vec<Answer> {
    let answers = join_all(peers.iter().map(|peer| query_one(record, peer, token))).await;
    answers.into_iter().flatten().collect()
}

async fn query_one(record: &Record, peer: &Peer, token: &str) -> Option<Answer> {
    let url = record.api_url(peer)?;
    let server = Server::new(&url, token).ok()?;
    let status = server.peer_status().await.ok()?;
    Some(Answer {
        name: peer.label(),
        url,
        status,
    })
}

/// The hash of the cluster's CA in a token, in hexadecimal.
pub(crate) fn ca_hash(token: &str) -> Option<String> {
    token.parse::<JoinToken>().ok().map(|token| token.ca_hash())
}

pub(crate) fn parse_server(text: &str) -> anyhow::Result<Uri> {
    if let Ok(url) = text.parse::<Uri>()
        && url.scheme_str() == Some("https")
        && let Some(host) = url.host()
    {
        return Ok(format!("https://{host}:{}", url.port_u16().unwrap_or(API_PORT)).parse()?);
    }
    bail!("{text:?} is not a server URL like https://10.0.0.1:6443 (--server)")
}

fn connection_error(error: &(dyn Error + 'static)) -> RequestError {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) =
            cause.downcast_ref::<rustls::Error>()
        {
            return RequestError::OtherCluster;
        }

        // The source of an `io::Error` skips the error inside it.
        next = match cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner as &(dyn Error + 'static)),
            None => cause.source(),
        };
    }
    RequestError::Unavailable(svcnet_runtime::reason(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_url_gets_the_default_port() {
        assert_eq!(parse_server("https://s1").unwrap().port_u16(), Some(API_PORT));
        assert!(parse_server("10.0.0.1:6443").is_err());
        assert!(parse_server("http://10.0.0.1:6443").is_err());
    }

    #[test]
    fn a_plain_secret_is_sent_to_no_server() {
        let error = Server::new("https://127.0.0.1:9", "a-secret").err().unwrap();
        assert!(error.to_string().contains("--role server"), "{error}");
    }

    #[test]
    fn only_an_unknown_issuer_is_another_cluster() {
        let unknown = io::Error::other(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer));
        assert!(matches!(connection_error(&unknown), RequestError::OtherCluster));

        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert!(matches!(connection_error(&refused), RequestError::Unavailable(_)));
    }
}
