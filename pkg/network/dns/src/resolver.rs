//! The address of an upstream resolver and its TLS settings, in the notation of CoreDNS's `forward`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, anyhow, bail};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};

use crate::config::UPSTREAMS_MAX;

const PLAIN_PORT: u16 = 53;
/// The port of DNS over TLS (RFC 7858).
const TLS_PORT: u16 = 853;
pub(crate) const TLS_SCHEME: &str = "tls://";

/// The host's CAs. They are read when a resolver needs them, and kept once there are any.
static HOST_ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();

/// An upstream resolver: `ADDRESS[:PORT]`, or `tls://ADDRESS[%NAME][:PORT]` for DNS over TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolver {
    pub(crate) address: SocketAddr,
    pub(crate) transport: Transport,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Transport {
    Plain,
    Tls {
        /// The name that the certificate must have. Without one, it must have the address.
        name: Option<ServerName<'static>>,
        /// `None` trusts the host's CAs.
        credentials: Option<Credentials>,
    },
}

/// The CAs that a client trusts.
#[derive(Clone)]
pub(crate) struct Credentials {
    authorities: Vec<CertificateDer<'static>>,
    config: Arc<ClientConfig>,
}

impl Resolver {
    pub fn uses_tls(&self) -> bool {
        self.transport != Transport::Plain
    }

    /// Rejects a list that is too long, or in which queries would leave unencrypted once the resolvers with
    /// TLS fail.
    pub fn check_list(resolvers: &[Self]) -> anyhow::Result<()> {
        if resolvers.len() > UPSTREAMS_MAX {
            bail!("there are more than {UPSTREAMS_MAX} resolvers: remove some");
        }
        if resolvers.iter().any(Self::uses_tls)
            && let Some(plain) = resolvers.iter().find(|resolver| !resolver.uses_tls())
        {
            bail!("{plain} would be a fallback to plain text: use tls:// for all resolvers or for none");
        }
        Ok(())
    }

    /// Checks that a text has CA certificates in PEM format.
    pub fn check_ca(pem: &str) -> anyhow::Result<()> {
        Credentials::new(Some(pem)).map(drop)
    }

    pub(crate) fn set_credentials(&mut self, new: &Credentials) {
        if let Transport::Tls { credentials, .. } = &mut self.transport {
            *credentials = Some(new.clone());
        }
    }

    pub(crate) fn set_server_name(&mut self, text: &str) -> anyhow::Result<()> {
        let Transport::Tls { name, .. } = &mut self.transport else {
            return Ok(());
        };
        if name.is_some() {
            bail!("a resolver has its own %NAME: remove one of the two");
        }

        *name = Some(parse_server_name(text)?);
        Ok(())
    }
}

impl From<SocketAddr> for Resolver {
    fn from(address: SocketAddr) -> Self {
        Self {
            address,
            transport: Transport::Plain,
        }
    }
}

impl FromStr for Resolver {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        if let Some(rest) = text.strip_prefix(TLS_SCHEME) {
            return parse_tls(rest).with_context(|| {
                format!("{text:?} is not tls://ADDRESS[%NAME][:PORT], as in tls://9.9.9.9%dns.quad9.net")
            });
        }

        match parse_address(text.strip_prefix("dns://").unwrap_or(text), PLAIN_PORT) {
            Some(address) => Ok(address.into()),
            None => bail!("{text:?} is not an ADDRESS or ADDRESS:PORT, as in 9.9.9.9"),
        }
    }
}

impl fmt::Display for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.address;
        match &self.transport {
            Transport::Plain => write!(f, "{address}"),
            Transport::Tls { name: None, .. } => write!(f, "{TLS_SCHEME}{address}"),
            Transport::Tls { name: Some(name), .. } => write!(f, "{TLS_SCHEME}{address} ({})", name.to_str()),
        }
    }
}

fn parse_address(text: &str, default_port: u16) -> Option<SocketAddr> {
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    match bracketed.unwrap_or(text).parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, default_port)),
        Err(_) => text.parse().ok(),
    }
}

/// Parses what follows the scheme. The name of an IPv6 resolver may be inside or outside the brackets.
fn parse_tls(text: &str) -> Option<Resolver> {
    let mut name = None;
    let mut address = text.to_string();

    if let Some((host, rest)) = text.split_once('%') {
        let name_end = rest.find([']', ':']).unwrap_or(rest.len());
        let (server_name, port) = rest.split_at(name_end);
        name = Some(parse_server_name(server_name).ok()?);

        // Without brackets, the port would become a part of the address.
        address = match host.parse::<IpAddr>() {
            Ok(IpAddr::V6(_)) => format!("[{host}]{port}"),
            _ => format!("{host}{port}"),
        };
    }

    Some(Resolver {
        address: parse_address(&address, TLS_PORT)?,
        transport: Transport::Tls {
            name,
            credentials: None,
        },
    })
}

fn parse_server_name(text: &str) -> anyhow::Result<ServerName<'static>> {
    ServerName::try_from(text.trim_end_matches('.').to_string())
        .map_err(|_| anyhow!("{text:?} is not a host name, as in dns.quad9.net"))
}

impl Credentials {
    /// Without `ca`, the host's CAs are trusted.
    pub(crate) fn new(ca: Option<&str>) -> anyhow::Result<Self> {
        let Some(ca) = ca else {
            return Self::of_host(host_roots());
        };

        let authorities = certificates(ca).context("the CA is not a certificate in PEM format")?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots
                .add(authority.clone())
                .context("the CA is not a valid certificate")?;
        }

        Ok(Self {
            authorities,
            config: Arc::new(svcnet_tls::client_config(Arc::new(roots), None)),
        })
    }

    fn of_host(roots: Arc<RootCertStore>) -> anyhow::Result<Self> {
        if roots.is_empty() {
            bail!(
                "this host or container has no CAs for DNS over TLS: install ca-certificates and restart \
                 svcnet, or provide the resolver's CA with tls /etc/coredns/custom/KEY or \
                 --upstream-dns-ca-file"
            );
        }

        Ok(Self {
            authorities: Vec::new(),
            config: Arc::new(svcnet_tls::client_config(roots, None)),
        })
    }

    pub(crate) fn client_config(credentials: Option<&Self>) -> Arc<ClientConfig> {
        match credentials {
            Some(credentials) => credentials.config.clone(),
            None => Arc::new(svcnet_tls::client_config(host_roots(), None)),
        }
    }
}

fn host_roots() -> Arc<RootCertStore> {
    if let Some(roots) = HOST_ROOTS.get() {
        return roots.clone();
    }

    let roots = Arc::new(svcnet_http_client::internet::trusted_roots());
    if !roots.is_empty() {
        _ = HOST_ROOTS.set(roots.clone());
    }
    roots
}

/// Returns `None` unless the text has at least one certificate, and no damaged one.
fn certificates(pem: &str) -> Option<Vec<CertificateDer<'static>>> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .ok()?;
    if all.is_empty() { None } else { Some(all) }
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        self.authorities == other.authorities
    }
}

impl Eq for Credentials {}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_without_cas_is_an_error_with_a_remedy() {
        let error = Credentials::of_host(Arc::new(RootCertStore::empty())).unwrap_err();
        assert!(error.to_string().contains("install ca-certificates"), "{error}");
    }

    #[test]
    fn resolvers_have_the_notation_of_coredns() {
        for (text, expected) in [
            ("192.0.2.1", "192.0.2.1:53"),
            ("dns://[fd00::1]:5353", "[fd00::1]:5353"),
            ("tls://192.0.2.1", "tls://192.0.2.1:853"),
            ("tls://192.0.2.1:8853", "tls://192.0.2.1:8853"),
            ("tls://192.0.2.1%a.test", "tls://192.0.2.1:853 (a.test)"),
            ("tls://192.0.2.1%a.test:8853", "tls://192.0.2.1:8853 (a.test)"),
            ("tls://fd00::1", "tls://[fd00::1]:853"),
            ("tls://fd00::1%a.test:8853", "tls://[fd00::1]:8853 (a.test)"),
            ("tls://[fd00::1%a.test]:8853", "tls://[fd00::1]:8853 (a.test)"),
            ("tls://[fd00::1]%a.test", "tls://[fd00::1]:853 (a.test)"),
        ] {
            assert_eq!(text.parse::<Resolver>().unwrap().to_string(), expected);
        }

        for text in [
            "a.test",
            "tls://a.test",
            "tls://192.0.2.1%",
            "tls://192.0.2.1:65536",
            "grpc://192.0.2.1",
        ] {
            assert!(text.parse::<Resolver>().is_err(), "{text}");
        }
    }
}
