//! The settings of the controller.

use std::path::Path;

use anyhow::{anyhow, ensure};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::domains::{Domain, Grant, Hosts, Policy};

/// Let's Encrypt's limit for one certificate.
pub(crate) const HOSTS_MAX: usize = 100;

#[derive(Debug, Clone)]
pub struct Config {
    /// The contact address of the account. It is empty if there is none.
    pub(crate) email: String,
    /// The URL of the CA's directory.
    pub(crate) server: String,
    /// CAs to trust for that URL, besides the host's.
    pub(crate) roots: Vec<CertificateDer<'static>>,
    /// The hosts of the ingress's default certificate. It is empty if svcnet does not order one.
    pub(crate) wildcard_hosts: Hosts,
    pub(crate) policy: Policy,
}

impl Config {
    /// Fails if the file has no certificate.
    pub fn load(email: &str, server: &str, ca_file: Option<&Path>) -> anyhow::Result<Self> {
        let roots = match ca_file {
            Some(path) => read_roots(path)?,
            None => Vec::new(),
        };

        Ok(Self {
            email: email.to_string(),
            server: server.to_string(),
            roots,
            wildcard_hosts: Hosts::new(),
            policy: Policy::default(),
        })
    }

    /// Sets `--acme-wildcard`, from comma-separated domains.
    pub fn set_wildcard(&mut self, domains: &str) -> anyhow::Result<()> {
        let hosts: Hosts = parse_domains(domains)?.iter().flat_map(Domain::hosts).collect();
        ensure!(
            hosts.len() <= HOSTS_MAX,
            "a certificate has room for {} domains: remove some",
            HOSTS_MAX / 2
        );

        self.wildcard_hosts = hosts;
        Ok(())
    }

    /// Sets `--acme-dns-domains`, from comma-separated domains.
    pub fn set_dns_domains(&mut self, domains: &str) -> anyhow::Result<()> {
        self.policy.dns_domains = parse_domains(domains)?;
        Ok(())
    }

    /// Sets `--acme-allow`, from comma-separated entries `[NAMESPACE=]DOMAIN`.
    pub fn set_grants(&mut self, grants: &str) -> anyhow::Result<()> {
        let grants: anyhow::Result<Vec<Grant>> = grants.split(',').map(Grant::parse).collect();
        self.policy.grants = Some(grants?);
        Ok(())
    }

    pub(crate) fn uses_dns(&self) -> bool {
        !self.wildcard_hosts.is_empty() || !self.policy.dns_domains.is_empty()
    }
}

fn parse_domains(text: &str) -> anyhow::Result<Vec<Domain>> {
    text.split(',').map(Domain::parse).collect()
}

fn read_roots(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let pem = svcnet_text::read(path).map_err(|error| anyhow!("{}: {error}", path.display()))?;
    let roots = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| anyhow!("{}: {error}", path.display()))?;
    ensure!(
        !roots.is_empty(),
        "{} contains no certificate in PEM format",
        path.display()
    );
    Ok(roots)
}
