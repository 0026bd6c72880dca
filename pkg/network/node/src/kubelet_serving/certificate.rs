//! Reads the kubelet's certificate, and decides when to replace it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use x509_parser::pem::Pem;

/// The server backdates certificates by this many seconds, to tolerate clock skew.
const BACKDATE_SECONDS: i64 = 24 * 60 * 60;

#[derive(Debug, Clone)]
pub(super) struct Certificate {
    der: Vec<u8>,
    subject: String,
    /// Its DNS names and addresses.
    pub(super) names: BTreeSet<String>,
    /// The validity period, as Unix time in seconds.
    start: i64,
    end: i64,
}

impl Certificate {
    pub(super) fn read(path: &Path) -> Option<Self> {
        let pair = std::fs::read(path).ok()?;
        Self::parse(&pair)
    }

    /// `None` unless the PEM contains a certificate and a key.
    pub(super) fn parse(pair: &[u8]) -> Option<Self> {
        let blocks: Vec<Pem> = Pem::iter_from_buffer(pair).collect::<Result<_, _>>().ok()?;
        if !blocks.iter().any(|block| block.label.contains("PRIVATE")) {
            return None;
        }

        let block = blocks.iter().find(|block| block.label == "CERTIFICATE")?;
        let parsed = block.parse_x509().ok()?;

        let subject = parsed
            .subject()
            .iter_common_name()
            .next()
            .and_then(|name| name.as_str().ok());
        let extension = parsed.subject_alternative_name().ok()?;
        let names = extension
            .iter()
            .flat_map(|extension| &extension.value.general_names);

        Some(Self {
            der: block.contents.clone(),
            subject: subject.unwrap_or_default().to_string(),
            names: names.filter_map(format_name).collect(),
            start: parsed.validity().not_before.timestamp(),
            end: parsed.validity().not_after.timestamp(),
        })
    }

    /// SHA-256 in hexadecimal.
    pub(super) fn fingerprint(&self) -> String {
        Sha256::digest(&self.der)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// Whether a kubelet has generated the certificate, whose subject is then `HOST@TIME` (client-go,
    /// util/cert).
    pub(super) fn is_generated_by_kubelet(&self) -> bool {
        self.subject
            .rsplit_once('@')
            .is_some_and(|(_, time)| time.parse::<i64>().is_ok())
    }

    /// Whether the CA has issued the certificate to the node. `authority` is the CA's certificate in DER.
    pub(super) fn is_issued_by(&self, authority: &[u8], node: &str) -> bool {
        let Ok((_, certificate)) = parse_x509_certificate(&self.der) else {
            return false;
        };
        let Ok((_, authority)) = parse_x509_certificate(authority) else {
            return false;
        };

        self.subject.strip_prefix("system:node:") == Some(node)
            && certificate.verify_signature(Some(authority.public_key())).is_ok()
    }

    /// The time until half of its lifetime has passed. The other half leaves time to restart the kubelet.
    pub(super) fn due_in(&self, now: i64) -> Duration {
        // The server's clock was ahead when it issued the certificate.
        if now < self.start {
            return Duration::ZERO;
        }

        let due = i64::midpoint(self.start + BACKDATE_SECONDS, self.end);
        Duration::from_secs(u64::try_from(due - now).unwrap_or_default())
    }
}

fn format_name(name: &GeneralName<'_>) -> Option<String> {
    let address = match *name {
        GeneralName::DNSName(name) => return Some(name.to_string()),
        GeneralName::IPAddress(bytes) => match <[u8; 4]>::try_from(bytes) {
            Ok(v4) => IpAddr::from(v4),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
        },
        _ => return None,
    };
    Some(address.to_string())
}
