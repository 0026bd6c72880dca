//! The properties of an issued certificate that decide its renewal.

use instant_acme::CertificateIdentifier;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, Der};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};

use crate::clock::DAY;
use crate::domains::Hosts;
use crate::secret::Secret;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Certificate {
    pub(crate) hosts: Hosts,
    pub(crate) server: String,
    /// Seconds since the epoch.
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    /// The ARI certificate identifier, or `None` without an authority key identifier.
    pub(crate) id: Option<CertificateIdentifier<'static>>,
}

impl Certificate {
    /// `None` for a Secret that svcnet does not manage, or whose content is damaged.
    pub(crate) fn of(secret: &Secret) -> Option<Self> {
        if !secret.is_managed() || !secret.has_private_key() {
            return None;
        }

        let der = CertificateDer::from_pem_slice(&secret.chain()).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
        let extension = certificate.subject_alternative_name().ok()??;

        let mut hosts = Hosts::new();
        for name in &extension.value.general_names {
            if let GeneralName::DNSName(host) = name {
                hosts.insert(host.to_ascii_lowercase());
            }
        }

        Some(Self {
            hosts,
            server: secret.server().to_string(),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            id: identifier(&certificate),
        })
    }

    /// Whether its renewals alone would exceed the limit on duplicates, which its CA thus cannot have.
    pub(crate) fn is_short_lived(&self) -> bool {
        self.lifetime() < 3 * DAY
    }

    pub(crate) fn lifetime(&self) -> i64 {
        self.not_after - self.not_before
    }
}

/// Combines the authority key identifier and the DER content of the serial number (RFC 9773, section 4.1).
fn identifier(certificate: &X509Certificate<'_>) -> Option<CertificateIdentifier<'static>> {
    for extension in certificate.extensions() {
        if let ParsedExtension::AuthorityKeyIdentifier(authority) = extension.parsed_extension() {
            let key = authority.key_identifier.as_ref()?;
            let serial = certificate.raw_serial();
            return Some(CertificateIdentifier::new(
                Der::from_slice(key.0),
                Der::from_slice(serial),
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identifier_keeps_the_leading_zero_of_a_serial_number() {
        let mut parameters = rcgen::CertificateParams::new(["*.a.test".to_string()]).unwrap();
        parameters.serial_number = Some(rcgen::SerialNumber::from_slice(&[0x87, 0x65, 0x43, 0x21]));
        parameters.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![1, 2, 3]);
        parameters.use_authority_key_identifier_extension = true;
        let key = rcgen::KeyPair::generate().unwrap();

        let mut secret = Secret::tls("a");
        secret.set_certificate("ca", &parameters.self_signed(&key).unwrap().pem(), "key");

        let id = Certificate::of(&secret).unwrap().id.unwrap();
        assert_eq!(id.to_string(), "AQID.AIdlQyE");
    }
}
