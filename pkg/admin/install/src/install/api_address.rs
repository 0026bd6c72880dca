//! Waits until a server of this cluster responds at `--api-address`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use http::{Request, Uri};
use svcnet_runtime::join::JoinToken;
use svcnet_runtime::{connect, reason};
use tokio::time::{Instant, sleep, timeout};

use crate::host::warn;

/// An election of the API address takes a few seconds.
const TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Only a ready server takes the address, and the user's next command needs it. The server works without it,
/// so a timeout is no reason for a rollback.
pub(super) async fn wait(address: SocketAddr, data_dir: &Path) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = check(address, data_dir).await {
        if Instant::now() >= deadline {
            warn(format_args!(
                "no server of this cluster answers at {address} (--api-address): {error:#}; `svcnet status` \
                 reports why"
            ));
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Any response counts, because the client sends its request only after it has verified the certificate.
async fn check(address: SocketAddr, data_dir: &Path) -> anyhow::Result<()> {
    let client = client(address, data_dir)?;
    let request = Request::get("/readyz").body(Vec::new())?;
    let response = timeout(REQUEST_TIMEOUT, client.request_text(request))
        .await
        .context("no response")?;

    match response {
        Ok(_) | Err(kube::Error::Api(_)) => Ok(()),
        Err(error) => Err(anyhow::Error::msg(reason(&error))),
    }
}

/// A client that trusts only the cluster's CA. That of a kubeconfig would fail over to other addresses.
fn client(address: SocketAddr, data_dir: &Path) -> anyhow::Result<kube::Client> {
    let path = data_dir.join("token");
    let token = svcnet_text::read(&path).with_context(|| format!("cannot read {}", path.display()))?;

    let hash = token.parse::<JoinToken>()?.ca_hash();
    let mut ca_sha256 = [0; 32];
    for (index, byte) in ca_sha256.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&hash[2 * index..2 * index + 2], 16)?;
    }

    let url: Uri = format!("https://{address}").parse()?;
    connect::pinned_client(&[url], ca_sha256, token.trim())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn another_device_at_the_address_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let token = format!("K10{}::server:secret\n", "a".repeat(64));
        std::fs::write(dir.path().join("token"), token).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        assert!(client(address, dir.path()).is_ok());

        let device = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
            }
        });
        let checked = check(address, dir.path()).await;
        device.abort();

        assert!(checked.is_err());
    }
}
