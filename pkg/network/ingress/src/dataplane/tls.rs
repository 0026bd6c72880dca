//! TLS for clients and backends.

use std::collections::HashSet;
use std::io;
use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use rustls::crypto::ring::Ticketer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{Acceptor, ClientHello, ProducesTickets, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ALL_VERSIONS, ClientConfig, Error, ServerConfig, SupportedProtocolVersion};
use svcnet_runtime::any_certificate::AnyCertificate;
use svcnet_tls::KeyExchange;
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::head::Connection;
use super::incidents::{Subject, Symptom};
use super::{Server, Worker};
use crate::routing::certificate::{Certificate, wildcard};
use crate::routing::entry_point::EntryPoint;
use crate::routing::handshake::Handshake;

/// The name in ingress-nginx's default certificate, which users recognise.
const DEFAULT_NAME: &str = "ingress.local";
/// The subject of the default certificate, which browsers and curl show when they reject it.
const DEFAULT_SUBJECT: &str = "svcnet ingress default certificate";
static TLS13_ONLY: &[&SupportedProtocolVersion] = &[&TLS13];

/// A self-signed certificate for hosts without one.
pub fn self_signed() -> Result<Certificate, rcgen::Error> {
    let mut params = rcgen::CertificateParams::new([DEFAULT_NAME.to_string()])?;
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, DEFAULT_SUBJECT);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.self_signed(&key)?.pem();
    let key = key.serialize_pem();

    Certificate::parse(certificate.as_bytes(), key.as_bytes())
        .map_err(|_| rcgen::Error::CouldNotParseCertificate)
}

/// The TLS configurations for client connections. Each handshake takes the certificate for its server name
/// from the current table, so a new certificate applies to the next handshake.
pub(super) struct Configs {
    all_versions: VersionConfigs,
    tls13_only: VersionConfigs,
    /// See [`Server::set_unavailable_certificates`].
    unavailable: ArcSwap<HashSet<String>>,
}

/// The configurations for one set of TLS versions.
struct VersionConfigs {
    without_client_certificate: Arc<ServerConfig>,
    with_client_certificate: Arc<ServerConfig>,
}

impl VersionConfigs {
    fn new(
        versions: &[&'static SupportedProtocolVersion],
        ticketer: &Arc<dyn ProducesTickets>,
    ) -> Result<Self, Error> {
        let config = |verifier| server_config(versions, KeyExchange::Fast, verifier, ticketer.clone());
        Ok(Self {
            without_client_certificate: Arc::new(config(None)?),
            with_client_certificate: Arc::new(config(Some(any_certificate()))?),
        })
    }
}

fn any_certificate() -> Arc<dyn ClientCertVerifier> {
    Arc::new(AnyCertificate::new(svcnet_tls::provider()))
}

impl Configs {
    pub(super) fn new() -> Result<Self, Error> {
        let ticketer = Ticketer::new()?;
        Ok(Self {
            all_versions: VersionConfigs::new(ALL_VERSIONS, &ticketer)?,
            tls13_only: VersionConfigs::new(TLS13_ONLY, &ticketer)?,
            unavailable: ArcSwap::default(),
        })
    }

    fn is_unavailable(&self, connection: &Connection, name: &str) -> bool {
        match &connection.entrance {
            Some(entrance) => covers(&entrance.options.load().unavailable_certificates, name),
            None => covers(&self.unavailable.load(), name),
        }
    }
}

fn covers(hosts: &HashSet<String>, name: &str) -> bool {
    if hosts.is_empty() {
        return false;
    }

    hosts.contains(name)
        || hosts.contains("")
        || wildcard(name).is_some_and(|wildcard| hosts.contains(&wildcard))
}

impl Server {
    /// Sets the hosts whose certificate may exist but is not available on this node. Their connections are
    /// closed, because the default certificate would look like an attack to clients. The empty name matches
    /// all hosts without a certificate.
    pub(crate) fn set_unavailable_certificates(&self, hosts: HashSet<String>) {
        self.shared.tls.unavailable.store(Arc::new(hosts));
    }
}

/// A certificate resolver that rejects the handshake.
#[derive(Debug)]
struct NoCertificate;

impl ResolvesServerCert for NoCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        None
    }
}

impl Worker {
    /// Performs the TLS handshake. Requests a client certificate if the host needs one.
    pub(super) async fn accept_tls(
        &self,
        stream: TcpStream,
        connection: &Connection,
    ) -> io::Result<(TlsStream<TcpStream>, Handshake)> {
        let record = |name: Option<String>, error: &io::Error| {
            if let Some(symptom) = Symptom::of_handshake(connection.client, name.is_some(), error) {
                self.incidents.record(
                    name.map_or(Subject::Client(connection.client), Subject::Host),
                    symptom,
                );
            }
        };

        let start = LazyConfigAcceptor::new(Acceptor::default(), stream)
            .await
            .inspect_err(|error| record(None, error))?;
        let name = requested_name(&start.client_hello());
        let key_exchange = KeyExchange::for_client(&start.client_hello());
        let config = self
            .tls_config(connection, name.as_deref(), key_exchange)
            .map_err(io::Error::other)?
            .ok_or_else(|| io::Error::other("no certificate for the server name"))?;

        let stream = start
            .into_stream(Arc::new(config))
            .await
            .inspect_err(|error| record(name.clone(), error))?;
        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default();
        let handshake = Handshake::new(name, chain);
        Ok((stream, handshake))
    }

    /// Selects the TLS configuration for a server name. `None` means that the connection must be closed.
    fn tls_config(
        &self,
        connection: &Connection,
        name: Option<&str>,
        key_exchange: KeyExchange,
    ) -> Result<Option<ServerConfig>, Error> {
        let entry_point = connection.entry_point;
        let table = self.shared.table_of(connection).load();
        let options = table.defaults.tls;
        let choice = table.tls(entry_point, name);

        let configs = if options.only_latest {
            &self.shared.tls.tls13_only
        } else {
            &self.shared.tls.all_versions
        };
        let mut config = if choice.as_ref().is_some_and(|choice| choice.asks_for_certificate) {
            ServerConfig::clone(&configs.with_client_certificate)
        } else {
            ServerConfig::clone(&configs.without_client_certificate)
        };

        let Some(choice) = choice else {
            // `ssl-reject-handshake` sends an alert, as in nginx. The Gateway API requires a closed
            // connection (conformance test TLSRouteHostnameIntersection).
            if entry_point == EntryPoint::Ingress && options.refuses_unknown {
                return Ok(Some(config));
            }
            return Ok(None);
        };

        if choice.client_auth.is_some() || key_exchange != KeyExchange::Fast {
            let versions = if options.only_latest {
                TLS13_ONLY
            } else {
                ALL_VERSIONS
            };
            let verifier = match choice.client_auth {
                Some(auth) => Some(auth.verifier()),
                None => choice.asks_for_certificate.then(any_certificate),
            };
            config = server_config(versions, key_exchange, verifier, config.ticketer)?;
        }

        let key = match choice.certificate {
            Some(certificate) => certificate.key.clone(),
            None if self
                .shared
                .tls
                .is_unavailable(connection, name.unwrap_or_default()) =>
            {
                return Ok(None);
            }
            None => self.shared.default_certificate.load_full(),
        };
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));

        if !choice.is_http {
            config.alpn_protocols.clear();
        } else if !options.http2 {
            config.alpn_protocols.retain(|protocol| protocol != b"h2");
        }

        Ok(Some(config))
    }
}

/// The server name in the form of hosts in the table: in lower case, and without a trailing dot.
pub(super) fn requested_name(hello: &ClientHello<'_>) -> Option<String> {
    let name = hello.server_name()?;
    Some(name.trim_end_matches('.').to_ascii_lowercase())
}

/// Builds a server configuration. With a verifier, it requests a client certificate.
fn server_config(
    versions: &[&'static SupportedProtocolVersion],
    key_exchange: KeyExchange,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    ticketer: Arc<dyn ProducesTickets>,
) -> Result<ServerConfig, Error> {
    let provider = Arc::new(key_exchange.provider());
    let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(versions)?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };

    let mut config = builder.with_cert_resolver(Arc::new(NoCertificate));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.ticketer = ticketer;
    Ok(config)
}

/// The configuration for backends. Like ingress-nginx, it does not verify their certificates.
pub(super) fn backend_config(http2: bool) -> &'static Arc<ClientConfig> {
    static HTTP1: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| unverified_client_config(b"http/1.1"));
    static HTTP2: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| unverified_client_config(b"h2"));
    if http2 { &HTTP2 } else { &HTTP1 }
}

fn unverified_client_config(protocol: &[u8]) -> Arc<ClientConfig> {
    let mut config = svcnet_tls::unverified_config();
    config.alpn_protocols = vec![protocol.to_vec()];
    Arc::new(config)
}
