//! The connection that an agent keeps open to svcnet's own API server, so that the server can forward
//! requests to it.
//!
//! It is idle until the server has a client for it. It then serves that client, and the agent opens the next
//! one.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, bail};
use axum::Router;
use axum::routing::get;
use http::header::{CONNECTION, UPGRADE};
use http::{Request, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use kube::client::Body;
use svcnet_runtime::Context;
use svcnet_runtime::backoff::Backoff;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use crate::{Routes, STANDBY_PATH, STANDBY_PROTOCOL};

const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// How often to check whether a server that refuses the connection has been upgraded.
const UNSUPPORTED_INTERVAL: Duration = Duration::from_secs(30);
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);

/// What the client of a standby connection may request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Everything: the client is an administrator.
    Full,
    /// Everything except the handlers of [`Routes::add_for_administrators`].
    Inspect,
}

impl Access {
    /// Returns the first byte that the server sends. Servers of earlier releases always send the byte for
    /// `Full`.
    pub fn greeting(self) -> u8 {
        match self {
            Self::Full => b'?',
            Self::Inspect => b'i',
        }
    }

    fn from_greeting(greeting: u8) -> Self {
        if greeting == Self::Full.greeting() {
            Self::Full
        } else {
            Self::Inspect
        }
    }
}

/// Serves `/status` and the routes through the API server, until shutdown.
pub async fn serve_standby(context: Context, routes: Routes) -> Result<(), Infallible> {
    context
        .shutdown
        .run_until_cancelled(accept_clients(&context, &routes))
        .await;
    Ok(())
}

async fn accept_clients(context: &Context, routes: &Routes) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        match next_client(&context.client, &mut backoff).await {
            Ok(Some((stream, access))) => {
                let health = context.health.clone();
                let router = routes
                    .for_authorized(access)
                    .route("/status", get(async move || health.status()));
                svcnet_runtime::task::spawn(serve(stream, router));
            }
            Ok(None) => sleep(UNSUPPORTED_INTERVAL).await,
            Err(error) => {
                // The watches already report an unreachable server.
                tracing::debug!(reason = format!("{error:#}"), "the standby connection was closed");
                sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Opens a connection and waits until the server has a client for it. Returns `None` if the server does not
/// support standby connections.
async fn next_client(
    client: &kube::Client,
    backoff: &mut Backoff,
) -> anyhow::Result<Option<(TokioIo<Upgraded>, Access)>> {
    let request = Request::get(STANDBY_PATH)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, STANDBY_PROTOCOL)
        .body(Body::empty())?;
    let response = timeout(OPEN_TIMEOUT, client.send(request))
        .await
        .context("the API server is not responding")??;

    match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => {}
        StatusCode::NOT_FOUND | StatusCode::FORBIDDEN => return Ok(None),
        status => bail!("the API server returned {status}"),
    }

    let upgraded = hyper::upgrade::on(response).await?;
    let mut stream = TokioIo::new(upgraded);
    backoff.reset();

    let greeting = stream.read_u8().await?;
    stream.write_u8(greeting).await?;
    stream.flush().await?;

    Ok(Some((stream, Access::from_greeting(greeting))))
}

async fn serve(stream: TokioIo<Upgraded>, router: Router) {
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADERS_TIMEOUT);

    let served = http.serve_connection(stream.into_inner(), TowerToHyperService::new(router));
    if let Err(error) = served.await {
        tracing::debug!(%error, "a forwarded connection failed");
    }
}
