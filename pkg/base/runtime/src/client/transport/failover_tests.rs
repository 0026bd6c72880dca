use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{AsyncReadExt as _, stream};
use http::{Method, Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use crate::client::connect;
use crate::client::servers;

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n1";
const PODS: &str = "/api/v1/namespaces/default/pods";
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, Default)]
enum Fault {
    #[default]
    None,
    Hung,
    /// Everything fails, except for watches.
    NoDatastore,
    /// `/readyz` passes, and other requests get this status.
    Status(u16),
    /// `/readyz` passes, and other requests hang.
    Slow,
    /// Everything succeeds, but only `/livez` does so at once.
    SlowDatastore,
    /// As `SlowDatastore`, but `/readyz` fails.
    SlowAndNotReady,
}

#[derive(Default)]
struct State {
    fault: Fault,
    posts: usize,
}

/// Responds with its name.
struct Server {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    _task: AbortOnDropHandle<()>,
}

impl Server {
    async fn start(name: &'static str) -> Self {
        let pair = rcgen::generate_simple_self_signed(["api.test".to_string()]).unwrap();
        let mut tls = ServerConfig::builder_with_provider(svcnet_tls::ring_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![pair.cert.der().clone()], pair.signing_key.into())
            .unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(tls));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::<Mutex<State>>::default();

        let shared = state.clone();
        let task = tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let state = shared.clone();
                tokio::spawn(async move {
                    let Ok(tls) = acceptor.accept(tcp).await else {
                        return;
                    };

                    let service = service_fn(|request| respond(name, state.clone(), request));
                    let builder = Builder::new(TokioExecutor::new());
                    _ = builder.serve_connection(TokioIo::new(tls), service).await;
                });
            }
        });

        Self {
            address,
            state,
            _task: AbortOnDropHandle::new(task),
        }
    }

    fn inject(&self, fault: Fault) {
        self.state.lock().unwrap().fault = fault;
    }

    fn posts(&self) -> usize {
        self.state.lock().unwrap().posts
    }
}

async fn respond(
    name: &'static str,
    state: Arc<Mutex<State>>,
    request: Request<Incoming>,
) -> http::Result<Response<axum::body::Body>> {
    let fault = {
        let mut state = state.lock().unwrap();
        state.posts += usize::from(request.method() == Method::POST);
        state.fault
    };

    let status = match (fault, request.uri().path()) {
        (_, "/watch") => {
            let idle_body = stream::pending::<Result<Vec<u8>, Infallible>>();
            return Ok(Response::new(axum::body::Body::from_stream(idle_body)));
        }
        (Fault::None, _) | (Fault::Status(_) | Fault::Slow, "/readyz" | "/livez") => 200,
        (Fault::SlowAndNotReady, "/readyz") => 500,
        (Fault::SlowDatastore | Fault::SlowAndNotReady, path) => {
            if path != "/livez" {
                sleep(Duration::from_millis(1600)).await;
            }
            200
        }
        (Fault::Hung | Fault::Slow, _) => std::future::pending().await,
        (Fault::NoDatastore, _) => 503,
        (Fault::Status(status), _) => status,
    };
    Response::builder().status(status).body(name.into())
}

struct Client {
    client: kube::Client,
    dir: tempfile::TempDir,
}

impl Client {
    async fn new(configured: &[SocketAddr]) -> Self {
        let urls: Vec<String> = configured
            .iter()
            .map(|address| format!("https://{address}"))
            .collect();
        let kubeconfig = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters:\n- name: c\n  cluster:\n\
             {}    insecure-skip-tls-verify: true\n\
             contexts: [{{name: c, context: {{cluster: c, user: u}}}}]\nusers: [{{name: u, user: {{}}}}]\n",
            servers::lines(&urls.join(","))
        );

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig.yaml");
        std::fs::write(&path, kubeconfig).unwrap();
        let client = connect::client(&path).await.unwrap();
        Self { client, dir }
    }

    /// The name of the server that has responded successfully.
    async fn send(&self, method: Method, path: &str) -> Option<String> {
        let request = Request::builder().method(method).uri(path).body(Vec::new());
        let response = self.client.request_text(request.unwrap());
        timeout(TIMEOUT, response).await.unwrap().ok()
    }

    /// Opens a watch, and returns a future that completes when the watch is closed.
    async fn watch(&self) -> impl Future<Output = ()> + use<> {
        let request = Request::get("/watch").extension("watch").body(Vec::new());
        let mut watch = Box::pin(self.client.request_stream(request.unwrap()).await.unwrap());
        async move { _ = timeout(TIMEOUT, watch.read(&mut [0])).await.unwrap() }
    }
}

async fn cluster() -> (Server, Server, Client) {
    let one = Server::start("one").await;
    let two = Server::start("two").await;
    let client = Client::new(&[one.address, two.address]).await;
    (one, two, client)
}

#[tokio::test]
async fn heartbeats_and_watches_leave_a_failed_server_for_good() {
    let faults = [
        Fault::Hung,
        Fault::NoDatastore,
        Fault::Status(500),
        Fault::Status(429),
        Fault::Slow,
    ];
    let cases = faults.map(async |fault| {
        let (one, _two, client) = cluster().await;
        let closed = client.watch().await;

        one.inject(fault);
        assert_eq!(client.send(Method::GET, LEASE).await.unwrap(), "two", "{fault:?}");
        closed.await;

        one.inject(Fault::None);
        assert_eq!(client.send(Method::GET, LEASE).await.unwrap(), "two", "{fault:?}");
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn a_write_that_a_hung_server_has_received_is_not_repeated() {
    let (one, two, client) = cluster().await;
    one.inject(Fault::Hung);

    assert_eq!(client.send(Method::POST, PODS).await, None);
    assert_eq!(one.posts(), 1);
    assert_eq!(two.posts(), 0);

    assert_eq!(client.send(Method::POST, PODS).await.unwrap(), "two");
}

#[tokio::test]
async fn a_write_that_was_never_sent_goes_to_the_next_server() {
    let two = Server::start("two").await;
    let client = Client::new(&["127.0.0.1:9".parse().unwrap(), two.address]).await;
    assert_eq!(client.send(Method::POST, PODS).await.unwrap(), "two");
    assert_eq!(two.posts(), 1);
}

#[tokio::test]
async fn a_fault_of_all_servers_causes_no_flapping() {
    let (one, two, client) = cluster().await;
    one.inject(Fault::Status(500));
    two.inject(Fault::Status(500));
    assert_eq!(client.send(Method::GET, LEASE).await, None);

    one.inject(Fault::None);
    assert_eq!(client.send(Method::GET, LEASE).await, None);

    // The abandoned server is still better than one that is not ready.
    two.inject(Fault::NoDatastore);
    assert_eq!(client.send(Method::GET, LEASE).await.unwrap(), "one");
}

#[tokio::test]
async fn a_server_that_renews_the_lease_is_not_left_for_a_slow_one() {
    let cases = [Fault::SlowDatastore, Fault::SlowAndNotReady].map(async |fault| {
        let (one, two, client) = cluster().await;
        one.inject(fault);
        two.inject(Fault::SlowDatastore);
        for _ in 0..7 {
            assert_eq!(
                client.send(Method::PATCH, LEASE).await.as_deref(),
                Some("one"),
                "{fault:?}"
            );
        }
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn a_failed_server_is_left_for_a_slow_one() {
    let faults = [Fault::Hung, Fault::NoDatastore, Fault::Status(500), Fault::Slow];
    let cases = faults.map(async |fault| {
        let (one, two, client) = cluster().await;
        one.inject(fault);
        two.inject(Fault::SlowDatastore);

        let renewed = async {
            loop {
                // The timeout of a real heartbeat.
                match timeout(Duration::from_secs(4), client.send(Method::PATCH, LEASE)).await {
                    Ok(Some(server)) => break server,
                    _ => sleep(Duration::from_millis(200)).await,
                }
            }
        };
        assert_eq!(timeout(TIMEOUT, renewed).await.as_deref(), Ok("two"), "{fault:?}");
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn a_refused_heartbeat_goes_to_a_slow_server_at_once() {
    let (one, two, client) = cluster().await;
    one.inject(Fault::Status(500));
    two.inject(Fault::SlowDatastore);
    assert_eq!(client.send(Method::GET, LEASE).await.unwrap(), "two");
}

/// Returns the second of three servers, to which the client has just switched, and the healthy other two.
async fn cluster_after_a_switch() -> (Server, [Server; 2], Client) {
    let one = Server::start("one").await;
    let two = Server::start("two").await;
    let three = Server::start("three").await;
    let client = Client::new(&[one.address, two.address, three.address]).await;

    one.inject(Fault::NoDatastore);
    three.inject(Fault::NoDatastore);
    assert_eq!(client.send(Method::GET, LEASE).await.unwrap(), "two");
    one.inject(Fault::None);
    three.inject(Fault::None);
    (two, [one, three], client)
}

#[tokio::test]
async fn a_slow_datastore_causes_no_second_switch() {
    let (two, _others, client) = cluster_after_a_switch().await;
    two.inject(Fault::SlowDatastore);
    for _ in 0..2 {
        assert_eq!(client.send(Method::PATCH, LEASE).await.unwrap(), "two");
    }
}

#[tokio::test]
async fn a_failure_causes_a_second_switch() {
    let faults = [Fault::Hung, Fault::NoDatastore, Fault::Status(500), Fault::Slow];
    let cases = faults.map(async |fault| {
        let (two, _others, client) = cluster_after_a_switch().await;
        two.inject(fault);
        assert_ne!(client.send(Method::GET, LEASE).await.unwrap(), "two", "{fault:?}");
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn a_client_that_only_watches_leaves_a_server_without_its_datastore() {
    let (one, _two, client) = cluster().await;
    let closed = client.watch().await;

    one.inject(Fault::NoDatastore);
    closed.await;

    one.inject(Fault::None);
    assert_eq!(client.send(Method::GET, PODS).await.unwrap(), "two");
}

#[tokio::test]
async fn a_client_with_one_url_fails_over_to_a_discovered_server() {
    let one = Server::start("one").await;
    let two = Server::start("two").await;
    let client = Client::new(&[one.address]).await;
    let path = servers::discovered_path(&client.dir.path().join("kubeconfig.yaml"));
    servers::write_discovered(&path, &[one.address, two.address].into()).unwrap();

    one.inject(Fault::NoDatastore);
    let switched = async {
        while client.send(Method::GET, LEASE).await.is_none() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, switched).await.unwrap();
}

#[tokio::test]
async fn a_watch_on_the_only_server_fails_when_that_stops_responding() {
    let server = Server::start("one").await;

    // Forwards bytes until it is paused, like the kernel of a stopped process.
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(&[proxy.local_addr().unwrap()]).await;

    let accept = async {
        let (downstream, _) = proxy.accept().await.unwrap();
        let upstream = tokio::net::TcpStream::connect(server.address).await.unwrap();
        (downstream, upstream)
    };
    let mut watch = Box::pin(client.watch());
    let (mut downstream, mut upstream) = tokio::select! {
        streams = accept => streams,
        _ = &mut watch => unreachable!(),
    };

    let closed = tokio::select! {
        closed = watch => closed,
        _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream) => unreachable!(),
    };

    tokio::time::pause();
    closed.await;
}
