use std::collections::HashSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use futures::{AsyncReadExt as _, StreamExt as _, stream};
use http::{HeaderMap, Request, Response, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::http2::STREAM_WINDOW;
use crate::client::connect;

const WATCHES: usize = 20;
/// The server's limit for one HTTP/2 connection.
const STREAMS_MAX: u32 = 25;

struct RecordedRequest {
    from: SocketAddr,
    version: Version,
    headers: HeaderMap,
}

type Requests = Arc<Mutex<Vec<RecordedRequest>>>;

/// Starts a server with endless responses, and returns a client whose kubeconfig has these `user` fields.
async fn client(protocol: &str, user: &str) -> (kube::Client, Requests) {
    let pair = rcgen::generate_simple_self_signed(["api.test".to_string()]).unwrap();
    let mut tls = ServerConfig::builder_with_provider(svcnet_tls::ring_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![pair.cert.der().clone()], pair.signing_key.into())
        .unwrap();
    tls.alpn_protocols = vec![protocol.into(), "http/1.1".into()];

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let requests = Requests::default();
    tokio::spawn(serve(listener, Arc::new(tls).into(), requests.clone()));

    let file = tempfile::NamedTempFile::new().unwrap();
    let kubeconfig = format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: c\n\
         clusters: [{{name: c, cluster: {{server: 'https://{address}', insecure-skip-tls-verify: true}}}}]\n\
         contexts: [{{name: c, context: {{cluster: c, user: u}}}}]\nusers: [{{name: u, user: {{{user}}}}}]\n"
    );
    std::fs::write(&file, kubeconfig).unwrap();
    (connect::client(file.path()).await.unwrap(), requests)
}

async fn serve(listener: TcpListener, acceptor: TlsAcceptor, requests: Requests) {
    while let Ok((tcp, from)) = listener.accept().await {
        let acceptor = acceptor.clone();
        let requests = requests.clone();
        let respond = service_fn(move |request: Request<Incoming>| {
            requests.lock().unwrap().push(RecordedRequest {
                from,
                version: request.version(),
                headers: request.headers().clone(),
            });

            let endless = stream::repeat(vec![b'.'; 64 << 10]).map(Ok::<_, Infallible>);
            async { Ok::<_, Infallible>(Response::new(axum::body::Body::from_stream(endless))) }
        });

        tokio::spawn(async move {
            let Ok(tls) = acceptor.accept(tcp).await else {
                return;
            };
            let mut builder = Builder::new(TokioExecutor::new());
            builder.http2().max_concurrent_streams(STREAMS_MAX);
            _ = builder.serve_connection(TokioIo::new(tls), respond).await;
        });
    }
}

async fn open(client: &kube::Client, verb: &'static str) -> impl futures::AsyncRead + Unpin {
    let request = Request::get("/").extension(verb).body(Vec::new()).unwrap();
    Box::pin(client.request_stream(request).await.unwrap())
}

fn connection_count(requests: &Requests) -> usize {
    let requests = requests.lock().unwrap();
    let clients: HashSet<SocketAddr> = requests.iter().map(|request| request.from).collect();
    clients.len()
}

#[tokio::test]
async fn watches_share_a_connection_and_do_not_block_each_other() {
    let (client, requests) = client("h2", "").await;
    let _unread = join_all((0..WATCHES).map(|_| open(&client, "watch"))).await;

    let mut list = open(&client, "list").await;
    let mut large = vec![0; 4 * STREAM_WINDOW as usize];
    let read = tokio::time::timeout(Duration::from_secs(60), list.read_exact(&mut large));
    read.await.unwrap().unwrap();
    let _other = open(&client, "get").await;

    let requests = requests.lock().unwrap();
    let (other, shared) = requests.split_last().unwrap();
    assert_eq!(other.version, Version::HTTP_11);
    assert_eq!(shared.len(), WATCHES + 1);

    for request in shared {
        assert_eq!(request.from, shared[0].from);
        assert_eq!(request.version, Version::HTTP_2);
    }
}

#[tokio::test]
async fn watches_beyond_the_stream_limit_get_another_connection() {
    let (client, requests) = client("h2", "").await;
    let watches = join_all((0..=2 * STREAMS_MAX).map(|_| open(&client, "watch")));
    let watches = tokio::time::timeout(Duration::from_secs(60), watches)
        .await
        .unwrap();

    assert_eq!(connection_count(&requests), 3);

    // Closed watches free their streams.
    drop(watches);
    let _watches = join_all((0..STREAMS_MAX).map(|_| open(&client, "watch"))).await;
    assert_eq!(connection_count(&requests), 3);
}

#[tokio::test]
async fn a_server_without_http2_gets_a_connection_for_each_watch() {
    let (client, requests) = client("http/1.1", "").await;
    let _open = join_all((0..2).map(|_| open(&client, "watch"))).await;
    let requests = requests.lock().unwrap();
    assert_eq!(requests[0].version, Version::HTTP_11);
    assert_eq!(requests[1].version, Version::HTTP_11);
    assert_ne!(requests[0].from, requests[1].from);
}

#[tokio::test]
async fn the_user_of_a_kubeconfig_may_impersonate_another() {
    let (client, requests) = client("h2", "token: t, as: anna, as-groups: [viewers]").await;
    let _list = open(&client, "list").await;
    let _get = open(&client, "get").await;

    for request in requests.lock().unwrap().iter() {
        assert_eq!(request.headers["impersonate-user"], "anna");
        assert_eq!(request.headers["impersonate-group"], "viewers");
    }
}
