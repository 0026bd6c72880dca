//! The flags of certificates by ACME.

use std::path::PathBuf;

use anyhow::bail;
use clap::Args;
use svcnet_controller::Options;

use super::build;
use crate::settings::Problems;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

#[derive(Debug, Args)]
#[cfg_attr(
    not(feature = "full"),
    allow(dead_code, reason = "the core build only parses these flags")
)]
pub(super) struct AcmeFlags {
    /// Get certificates for Ingresses and Gateways annotated kubernetes.io/tls-acme, with this contact
    /// address; this accepts the CA's terms of service
    #[arg(long, value_name = "ADDRESS", help_heading = "Certificates", value_parser = parse_email)]
    pub(super) acme_email: Option<String>,
    /// Get the ingress's default certificate for these domains and their wildcards, comma-separated, by
    /// DNS-01 with the Secret kube-system/svcnet-acme-dns; this accepts the CA's terms of service
    #[arg(long, value_name = "DOMAINS", help_heading = "Certificates")]
    pub(super) acme_wildcard: Option<String>,
    /// Validate the hosts of Ingresses and Gateways in these domains by DNS-01, comma-separated; needs
    /// --acme-allow
    #[arg(long, value_name = "DOMAINS", help_heading = "Certificates")]
    pub(super) acme_dns_domains: Option<String>,
    /// Let namespaces order only hosts in these domains, as comma-separated NAMESPACE=DOMAIN; either part may
    /// be * [default: any host that the namespace holds]
    #[arg(long, value_name = "RULES", help_heading = "Certificates")]
    pub(super) acme_allow: Option<String>,
    /// Directory URL of the ACME CA
    #[arg(long, value_name = "URL", help_heading = "Certificates", default_value = LETS_ENCRYPT,
          value_parser = parse_https_url)]
    pub(super) acme_server: String,
    /// File with CA certificates to trust for --acme-server, besides the host's
    #[arg(long, value_name = "FILE", help_heading = "Certificates")]
    pub(super) acme_ca_file: Option<PathBuf>,
}

impl AcmeFlags {
    /// Adds the controller, if a flag enables it.
    pub(super) fn add_to(&self, options: &mut Options, problems: &mut Problems<'_>) {
        if self.acme_email.is_none() && self.acme_wildcard.is_none() {
            for flag in ["acme-server", "acme-ca-file", "acme-dns-domains", "acme-allow"] {
                if problems.sources.is_set(flag) {
                    problems.add(flag, "has no effect without --acme-email or --acme-wildcard");
                }
            }
            return;
        }

        // HTTP-01 validates only hosts that resolve to the cluster. DNS-01 validates any name in the zone.
        if self.acme_dns_domains.is_some() && self.acme_allow.is_none() {
            problems.add(
                "acme-dns-domains",
                "would let every namespace get certificates for any name in these domains: set --acme-allow \
                 to NAMESPACE=DOMAIN, or to '*=*' if you trust all namespaces",
            );
        }

        build::add_acme(options, self, problems);
    }
}

fn parse_email(text: &str) -> anyhow::Result<String> {
    match text.split_once('@') {
        Some((user, domain)) if is_email_part(user) && is_email_part(domain) => Ok(text.to_string()),
        _ => bail!("{text:?} is not an e-mail address, such as admin@example.com"),
    }
}

fn is_email_part(part: &str) -> bool {
    !part.is_empty()
        && part
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !b"@,?:".contains(&byte))
}

fn parse_https_url(text: &str) -> anyhow::Result<String> {
    match text.parse::<http::Uri>() {
        Ok(url) if url.scheme_str() == Some("https") => Ok(text.to_string()),
        _ => bail!("{text:?} is not an https URL, such as {LETS_ENCRYPT}"),
    }
}
