//! The client against scripted resolvers. `test/e2e/tests/lan/dns_over_tls.rs` tests it against Unbound.

use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

type ServerStream = tokio_rustls::server::TlsStream<TcpStream>;

struct Fixture {
    listener: TcpListener,
    acceptor: TlsAcceptor,
    client: TlsClient,
    metrics: UpstreamMetrics,
}

impl Fixture {
    /// Starts a resolver for `dns.test`, and a client that expects `name`.
    async fn new(name: &str) -> Self {
        let issued = rcgen::generate_simple_self_signed(["dns.test".to_string()]).unwrap();
        let key = issued.signing_key.serialize_der().try_into().unwrap();
        let config = ServerConfig::builder_with_provider(svcnet_tls::ring_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![issued.cert.der().clone()], key)
            .unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut resolver: Resolver = format!("tls://127.0.0.1%{name}:{port}").parse().unwrap();
        resolver.set_credentials(&Credentials::new(Some(&issued.cert.pem())).unwrap());

        Self {
            listener,
            acceptor: TlsAcceptor::from(Arc::new(config)),
            client: TlsClient::new(&resolver).unwrap(),
            metrics: UpstreamMetrics::default(),
        }
    }

    async fn accept(&self) -> io::Result<ServerStream> {
        let (stream, _) = self.listener.accept().await?;
        self.acceptor.accept(stream).await
    }

    /// Sends a message of three bytes, and asserts that it is echoed. All of them have the same ID.
    async fn assert_echoed(&self, number: u8) {
        let message = [7, 7, number];
        assert_eq!(self.client.query(&message, &self.metrics).await.unwrap(), message);
    }
}

async fn read_frame(stream: &mut ServerStream) -> [u8; 5] {
    let mut frame = [0; 5];
    stream.read_exact(&mut frame).await.unwrap();
    frame
}

async fn write(stream: &mut ServerStream, bytes: &[u8]) {
    stream.write_all(bytes).await.unwrap();
    stream.flush().await.unwrap();
}

#[tokio::test]
async fn queries_share_a_connection_and_responses_may_come_in_any_order() {
    let fixture = Fixture::new("dns.test").await;
    let queries = async {
        futures::future::join_all((0..200).map(|number| fixture.assert_echoed(number))).await;
        fixture.assert_echoed(200).await;
    };

    let resolver = async {
        let mut stream = fixture.accept().await.unwrap();
        let mut frames = Vec::new();
        for _ in 0..200 {
            frames.push(read_frame(&mut stream).await);
        }

        // An empty message and an unknown ID are skipped, and records do not align with messages.
        write(&mut stream, &[0, 0, 0, 2, 0xff, 0xff]).await;
        frames.reverse();
        for chunk in frames.concat().chunks(7) {
            write(&mut stream, chunk).await;
        }

        let later = read_frame(&mut stream).await;
        write(&mut stream, &later).await;
        stream
    };
    tokio::join!(queries, resolver);
}

#[tokio::test]
async fn a_query_is_repeated_if_its_connection_is_closed_or_silent() {
    let fixture = Fixture::new("dns.test").await;
    let resolver = async {
        let mut closed = fixture.accept().await.unwrap();
        read_frame(&mut closed).await;
        drop(closed);

        let silent = fixture.accept().await.unwrap();

        let mut working = fixture.accept().await.unwrap();
        let frame = read_frame(&mut working).await;
        write(&mut working, &frame).await;
        [silent, working]
    };
    tokio::join!(fixture.assert_echoed(1), resolver);
}

#[tokio::test]
async fn a_certificate_for_another_name_is_rejected() {
    let fixture = Fixture::new("other.test").await;
    let query = fixture.client.query(&[7, 7, 1], &fixture.metrics);
    let (response, accepted) = tokio::join!(query, fixture.accept());

    assert!(accepted.is_err());
    assert!(
        matches!(
            response,
            Err(TlsError::Protocol(rustls::Error::InvalidCertificate(_)))
        ),
        "{response:?}"
    );
}
