//! TLS and proxies of the downloader, and the pinned CA of the client for servers.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use svcnet_http_client::internet::Settings;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::mock::{Mock, head, ok, read_head};
use crate::Server;
use crate::checksum::Checksum;
use crate::download::Downloader;
use crate::transfer::fetch_small;

/// An HTTPS server for `dl.test` and 127.0.0.1, which always sends the same response.
struct TlsServer {
    address: SocketAddr,
    certificate: CertificateDer<'static>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl TlsServer {
    async fn start(response: Vec<u8>) -> Self {
        let names = ["dl.test", "127.0.0.1"].map(str::to_string);
        let identity = rcgen::generate_simple_self_signed(names).unwrap();
        let certificate = identity.cert.der().clone();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(svcnet_tls::ring_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            // As svcnet's servers do, it sends its CA too.
            .with_single_cert(vec![certificate.clone(); 2], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let received = requests.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                if let Ok(mut stream) = acceptor.accept(stream).await {
                    let request = read_head(&mut stream).await;
                    received.lock().unwrap().push(request);
                    _ = stream.write_all(&response).await;
                    _ = stream.shutdown().await;
                }
            }
        });

        Self {
            address,
            certificate,
            requests,
        }
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).unwrap();
        roots
    }
}

fn proxies(name: &str, value: &str) -> Settings {
    Settings::parse(&format!("{name}={value}")).unwrap()
}

async fn get(roots: RootCertStore, proxies: Settings, url: &str) -> anyhow::Result<Bytes> {
    fetch_small(&Downloader::new(roots, proxies), url).await
}

/// The message of a request that must fail.
async fn get_error(roots: RootCertStore, proxies: Settings, url: &str) -> String {
    format!("{:#}", get(roots, proxies, url).await.unwrap_err())
}

#[tokio::test]
async fn https_needs_a_trusted_ca_and_is_never_left() {
    let server = TlsServer::start([head(200, 2), b"ok".to_vec()].concat()).await;
    let url = format!("https://{}/file", server.address);
    let body = get(server.roots(), Settings::default(), &url).await.unwrap();
    assert_eq!(body, "ok");

    let error = get_error(RootCertStore::empty(), Settings::default(), &url).await;
    assert!(error.contains("install the package ca-certificates"), "{error}");

    let downgrade = b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:9/\r\ncontent-length: 0\r\n\r\n";
    let other = TlsServer::start(downgrade.to_vec()).await;
    let error = get_error(other.roots(), Settings::default(), &url).await;
    assert!(error.contains("invalid peer certificate"), "{error}");
    assert_eq!(server.requests.lock().unwrap().len(), 1);

    let url = format!("https://{}/", other.address);
    let error = get_error(other.roots(), Settings::default(), &url).await;
    assert!(error.contains("from https to http"), "{error}");
}

#[tokio::test]
async fn proxies_get_the_credentials_and_the_server_does_not() {
    let server = TlsServer::start([head(200, 2), b"ok".to_vec()].concat()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = format!("http://me:p%40ss@{}", listener.local_addr().unwrap());
    let target = server.address;
    let tunnel = tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let request = read_head(&mut client).await;
        client.write_all(b"HTTP/1.1 200 Connected\r\n\r\n").await.unwrap();
        _ = tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(target).await.unwrap()).await;
        request
    });

    let url = "https://dl.test/file";
    let body = get(server.roots(), proxies("HTTPS_PROXY", &proxy), url).await;
    assert_eq!(body.unwrap(), "ok");

    let request = tunnel.await.unwrap();
    assert!(request.starts_with("CONNECT dl.test:443 "), "{request}");
    assert!(request.contains("Basic bWU6cEBzcw=="), "{request}");

    let inner = server.requests.lock().unwrap().concat();
    assert!(inner.starts_with("GET /file "), "{inner}");
    assert!(!inner.contains("Basic"), "{inner}");

    let plain = Mock::start().await;
    let plain_url = "http://dl.test/file";
    plain.set(plain_url, ok(b"plain"));
    let body = get(server.roots(), proxies("http_proxy", &plain.url), plain_url).await;
    assert_eq!(body.unwrap(), "plain");

    let error = get_error(server.roots(), proxies("HTTPS_PROXY", &plain.url), url).await;
    let expected = format!(
        "cannot use the proxy {}: it answered 404",
        plain.url.trim_start_matches("http://")
    );
    assert!(error.contains(&expected), "{error}");
}

#[tokio::test]
async fn a_token_is_sent_only_to_the_server_that_it_pins() {
    let server = TlsServer::start(head(401, 0)).await;
    let url = format!("https://{}", server.address);

    let foreign = format!("K10{}::id.secret", Checksum::of("another CA"));
    let client = Server::with_token(&url, &foreign).await.unwrap();
    let error = format!("{:#}", client.binary(false).await.unwrap_err());
    assert!(error.contains("the CA of another cluster"), "{error}");
    assert!(server.requests.lock().unwrap().is_empty());

    let token = format!("K10{}::id.secret", Checksum::of(&server.certificate));
    let client = Server::with_token(&url, &token).await.unwrap();
    let error = format!("{:#}", client.binary(false).await.unwrap_err());
    assert!(error.contains("wrong, expired or revoked"), "{error}");
    assert!(error.contains("token create"), "{error}");
    assert!(server.requests.lock().unwrap().concat().contains(&token));

    assert!(Server::with_token(&url, "secret").await.is_err());
    assert!(Server::with_token(&url, &format!("{token}\nx")).await.is_err());
    assert!(Server::with_token("http://127.0.0.1:9", &token).await.is_err());
}
