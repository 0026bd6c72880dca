//! Keeps a rebuilt server from founding a second cluster beside its old one.
//!
//! Such a host has no key with which it could authenticate that cluster, but it sees two signs: the members
//! keep dialing its peer port, and a server answers at the API address. A sign is recorded, because a service
//! manager repeats the start until a moment at which the other servers are down.

use std::fs;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use svcnet_files::{PRIVATE, if_found};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::config::Config;
use crate::directory::Directory;
use crate::plan::start::Source;
use crate::process;

/// Members dial ten times per second. An unanswered SYN or ARP request is repeated after one second.
const DETECTION_TIME: Duration = Duration::from_millis(1500);
const CONNECTIONS_MAX: usize = 64;
/// The first byte of a TLS connection. Port scans and health checks send none, or another.
const TLS_HANDSHAKE: u8 = 22;
const REFUSAL_FILE: &str = "refusal.txt";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Verdict {
    Dialed {
        at: SocketAddr,
        by: IpAddr,
    },
    ApiAnswers {
        at: SocketAddr,
    },
    /// The administrator wants a new cluster anyway.
    Allowed,
}

/// Lets the next start of a stopped server found a cluster, even if another one exists.
pub fn allow_new_cluster(data_dir: &Path) -> anyhow::Result<()> {
    let directory = Directory::new(data_dir);
    directory.require_own()?;
    ensure!(
        !directory.is_member() && !directory.is_excluded(),
        "this server has a cluster already: `svcnet etcd reset` makes its data a new one"
    );

    let _server_lock = process::lock_server(&directory)?;
    save(&directory, Verdict::Allowed)
}

/// Fails if there is, or was, a sign of another cluster at the addresses in `config`.
pub(crate) async fn check(config: &Config, directory: &Directory, source: Source) -> anyhow::Result<()> {
    let peer = config.identity().peer();
    let api = config
        .api_address
        .map(|address| SocketAddr::new(address, config.api_port));

    let mut verdict = load(directory)?.filter(|verdict| match *verdict {
        Verdict::Dialed { at, .. } => at == peer,
        Verdict::ApiAnswers { at } => Some(at) == api,
        Verdict::Allowed => true,
    });
    if verdict.is_none() {
        verdict = detect(peer, api).await?;
        if let Some(verdict) = verdict {
            save(directory, verdict)?;
        }
    }

    let (sign, server) = match verdict {
        None | Some(Verdict::Allowed) => return Ok(()),
        Some(Verdict::Dialed { at, by }) => (
            format!("{by} has dialed {at}, as it does if this host was a member of its etcd"),
            SocketAddr::new(by, config.api_port),
        ),
        Some(Verdict::ApiAnswers { at }) => (format!("a server has answered at the API address {at}"), at),
    };
    let refusal = format!(
        "another cluster exists: {sign}. To join it, run `svcnet etcd remove {}` on one of its servers if \
         that lists this one, and {}. To create a separate cluster, run `svcnet etcd allow-new-cluster` \
         and start again",
        config.name,
        join_remedy(source, server)
    );
    // Without the file, the installer only waits longer.
    _ = svcnet_files::replace(&directory.root().join(REFUSAL_FILE), refusal.as_bytes(), PRIVATE);
    bail!(refusal)
}

/// Returns the server's error if it has refused to found a second cluster since the last call.
pub fn take_refusal(data_dir: &Path) -> anyhow::Result<Option<String>> {
    let path = Directory::new(data_dir).root().join(REFUSAL_FILE);
    let refusal =
        if_found(fs::read_to_string(&path)).with_context(|| format!("cannot read {}", path.display()))?;
    if refusal.is_some() {
        svcnet_files::remove(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(refusal)
}

/// Deletes the verdict once this host is a member.
pub(crate) fn forget(directory: &Directory) -> anyhow::Result<()> {
    take_refusal(directory.data_dir())?;
    let path = file(directory);
    svcnet_files::remove(&path).with_context(|| format!("cannot remove {}", path.display()))
}

fn join_remedy(source: Source, server: SocketAddr) -> String {
    let start = format!(
        "start or install this server with `--cluster-init=false --server https://{server} --token-file \
         FILE` (`svcnet token create --role server` prints the token there)"
    );
    match source {
        Source::Nothing => start,
        Source::EmbeddedStore => format!("move this host's DATA-DIR/store away; then {start}"),
        Source::Backup => format!("run `svcnet etcd rejoin --server https://{server}` here"),
    }
}

async fn detect(peer: SocketAddr, api: Option<SocketAddr>) -> anyhow::Result<Option<Verdict>> {
    let listener = TcpListener::bind(peer)
        .await
        .with_context(|| format!("cannot listen on {peer} (--etcd-peer-port)"))?;
    Ok(tokio::select! {
        biased;
        by = first_tls_client(&listener) => Some(Verdict::Dialed { at: peer, by }),
        Some(at) = answering(api) => Some(Verdict::ApiAnswers { at }),
        () = wait() => None,
    })
}

/// Waits in steps, so that the time for which the founding blocks this thread does not count.
async fn wait() {
    const STEPS: u32 = 15;
    for _ in 0..STEPS {
        sleep(DETECTION_TIME / STEPS).await;
    }
}

async fn first_tls_client(listener: &TcpListener) -> IpAddr {
    let mut clients = FuturesUnordered::new();
    loop {
        tokio::select! {
            Ok((mut stream, client)) = listener.accept(), if clients.len() < CONNECTIONS_MAX => {
                clients.push(async move { (client.ip(), stream.read_u8().await) });
            }
            Some((client, first_byte)) = clients.next() => {
                if matches!(first_byte, Ok(TLS_HANDSHAKE)) {
                    return client;
                }
            }
            else => return pending().await,
        }
    }
}

/// Returns the address if another host accepts connections there.
async fn answering(api: Option<SocketAddr>) -> Option<SocketAddr> {
    let api = api?;
    let stream = TcpStream::connect(api).await.ok()?;
    (stream.local_addr().ok()?.ip() != api.ip()).then_some(api)
}

fn file(directory: &Directory) -> PathBuf {
    directory.root().join("other-cluster.json")
}

fn load(directory: &Directory) -> anyhow::Result<Option<Verdict>> {
    let path = file(directory);
    if_found(fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)))
        .with_context(|| format!("cannot read {}; delete it if it is damaged", path.display()))
}

fn save(directory: &Directory, verdict: Verdict) -> anyhow::Result<()> {
    let path = file(directory);
    svcnet_files::replace(&path, &serde_json::to_vec(&verdict)?, PRIVATE)
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn health_checks_neither_count_as_members_nor_hide_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut streams = Vec::new();
        for (host, bytes) in [(2, &b""[..]), (3, b"GET /"), (4, &[TLS_HANDSHAKE])] {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, host], 0).into()).unwrap();
            let mut stream = socket.connect(listener.local_addr().unwrap()).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            streams.push(stream);
        }

        assert_eq!(first_tls_client(&listener).await, IpAddr::from([127, 0, 0, 4]));
    }
}
