//! Requests for the objects of a scene, from the network namespace of the calling thread.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::bounds::client::{Api, Request};

pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 11);
const AGENT: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 12);
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// The address of the Gateway in `scenes.yaml`.
pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 1);
/// A connection that precedes its rules gets no response, and is retried after this time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) enum Traffic {
    /// A query for the Service's name.
    Dns,
    /// That query, and a request to the resulting address.
    Service,
    /// A request to each node.
    Ingress,
    Gateway,
    /// An object of the kind that the scene defines.
    CustomKind,
}

impl Traffic {
    /// Fails until the roles have processed the objects with this name.
    pub(super) async fn send(self, api: &Api, name: &str) -> Result<()> {
        let host = format!("{name}.test");
        match self {
            Self::Dns => {
                resolve(name).await?;
                Ok(())
            }
            Self::Service => request(resolve(name).await?, &host).await,
            Self::Ingress => {
                request(SERVER, &host).await?;
                request(AGENT, &host).await
            }
            Self::Gateway => request(GATEWAY, &host).await,
            Self::CustomKind => {
                let collection = format!("/apis/example.com/v1/namespaces/soak/{name}s");
                let object = json!({
                    "apiVersion": "example.com/v1",
                    "kind": format!("K{name}"),
                    "metadata": {"name": name},
                    "a": name,
                });

                let reply = api
                    .send(&Request::json(http::Method::POST, collection, &object))
                    .await?;
                ensure!(reply.is_success(), "{}", reply.summary());
                Ok(())
            }
        }
    }
}

async fn resolve(service: &str) -> Result<Ipv4Addr> {
    let name = Name::from_ascii(format!("{service}.soak.svc.cluster.local."))?;
    let mut query = Message::query();
    query.add_query(Query::query(name, RecordType::A));

    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.send_to(&query.to_vec()?, (CLUSTER_DNS, 53)).await?;

    let mut response = [0; 1500];
    let length = timeout(ATTEMPT_TIMEOUT, socket.recv(&mut response)).await??;
    let answers = Message::from_vec(&response[..length])?.answers;
    let address = answers.iter().find_map(|record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    });
    address.with_context(|| format!("{service} has no address"))
}

async fn request(address: Ipv4Addr, host: &str) -> Result<()> {
    let exchange = async {
        let stream = TcpStream::connect(SocketAddr::from((address, 80))).await?;
        get(stream, host, "/").await
    };
    let response = timeout(ATTEMPT_TIMEOUT, exchange).await;
    response.with_context(|| format!("{host} at {address}"))??;
    Ok(())
}

/// Returns the body of a successful response. The request uses HTTP/1.0, so that the body is not chunked.
pub(super) async fn get(mut stream: TcpStream, host: &str, path: &str) -> Result<String> {
    let request = format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    stream.read_to_string(&mut response).await?;

    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    ensure!(
        head.split(' ').nth(1) == Some("200"),
        "{host}{path}: {response:.200}"
    );
    Ok(body.to_string())
}
