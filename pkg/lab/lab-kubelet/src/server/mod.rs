//! The kubelet's port, 10250: `exec`, `attach`, `port-forward` and logs for the API server.
//!
//! | module | content |
//! |---|---|
//! | [`request`] | the kubelet's paths and parameters |
//! | [`handler`] | handles requests and protocol upgrades |
//! | [`identity`], [`authorization`] | TLS, authentication and authorization |
//! | [`command`] | connects a client with a program, over WebSocket or SPDY |
//! | [`logs`] | the output in log files |
//! | [`summary`] | CPU and memory usage |

mod authorization;
mod command;
mod handler;
mod identity;
pub mod logs;
mod request;
mod summary;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hyper_util::rt::{TokioIo, TokioTimer};
use socket2::{SockRef, TcpKeepalive};
use svcnet_runtime::Context;
use svcnet_runtime::connections::{Connections, files_max};
use tokio::io::AsyncBufReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use self::authorization::{Authorizer, User};
use self::handler::Handler;
use self::identity::Identity;
use crate::container::PodAccess;

const PORT: u16 = 10250;
/// How long a client may take for the TLS handshake, and again for its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client may leave output unread, as `streamingConnectionIdleTimeout` of a kubelet.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(60))
    .with_interval(Duration::from_secs(15));
/// Delay after a failed `accept`, for example when file descriptors run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Listens on the kubelet's port until shutdown. `kubeconfig` is that of the node.
pub async fn serve(context: &Context, kubeconfig: &Path, pods: Arc<dyn PodAccess>) -> anyhow::Result<()> {
    let listener = svcnet_netlink::tcp::listen_dual_stack((Ipv4Addr::UNSPECIFIED, PORT).into())
        .with_context(|| format!("cannot listen on the kubelet port {PORT}"))?;
    serve_on(listener, context, kubeconfig, pods).await
}

/// Like [`serve`], on another port.
pub async fn serve_on(
    listener: TcpListener,
    context: &Context,
    kubeconfig: &Path,
    pods: Arc<dyn PodAccess>,
) -> anyhow::Result<()> {
    let identity = Arc::new(Identity::open(kubeconfig).await?);
    let handler = Handler {
        pods,
        authorizer: Authorizer {
            client: context.client.clone(),
            node: context.node_name.clone(),
        },
        shutdown: context.shutdown.clone(),
    };

    // Leave the other descriptors for the pods' own connections and files.
    let connections = Connections::new(files_max() / 4);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = context.shutdown.cancelled() => return Ok(()),
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a connection on the kubelet port");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let Ok(permit) = connections.admit(from.ip()) else {
            continue;
        };

        let identity = identity.clone();
        let handler = handler.clone();
        svcnet_runtime::task::spawn(async move {
            let shutdown = handler.shutdown.clone();
            let served = serve_connection(stream, &identity, handler, Arc::new(permit));
            if let Some(Err(error)) = shutdown.run_until_cancelled(served).await {
                tracing::debug!(src.addr = %from, reason = %error, "a connection on the kubelet port failed");
            }
        });
    }
}

/// Serves the requests of a connection, until one upgrades to another protocol.
async fn serve_connection(
    stream: TcpStream,
    identity: &Identity,
    handler: Handler,
    permit: handler::Permit,
) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream);
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_tcp_user_timeout(Some(STREAM_IDLE_TIMEOUT))?;

    let acceptor = identity.acceptor().await;
    let mut stream = timeout(REQUEST_TIMEOUT, acceptor.accept(stream)).await??;
    let (_, session) = stream.get_ref();
    let certificates = session.peer_certificates();
    let user = certificates.and_then(|all| all.first()).and_then(User::of);

    // hyper's request timeout only starts with the first byte.
    timeout(REQUEST_TIMEOUT, stream.fill_buf()).await??;

    let service = hyper::service::service_fn(move |request| {
        let handler = handler.clone();
        let user = user.clone();
        let permit = permit.clone();
        async move { handler.handle(request, user.as_ref(), permit).await }
    });

    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT);
    http.serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await?;
    Ok(())
}
