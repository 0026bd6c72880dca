//! Connections to servers whose certificates are signed by CAs that svcnet does not know.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls_pki_types::ServerName;
pub use svcnet_tls::Verifier as AnyCertificate;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub use crate::compat::any_certificate::*;
use crate::digest::sha256_hex;

/// Returns the SHA-256 hash of the certificate that a server presents, in hexadecimal.
pub async fn hash_of_server(address: SocketAddr) -> io::Result<String> {
    let config = svcnet_tls::unverified_config();
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::IpAddress(address.ip().into());
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;

    let (_, connection) = stream.get_ref();
    let certificate = connection
        .peer_certificates()
        .and_then(|chain| chain.first())
        .ok_or_else(|| io::Error::other("the server presented no certificate"))?;
    Ok(sha256_hex(certificate))
}
