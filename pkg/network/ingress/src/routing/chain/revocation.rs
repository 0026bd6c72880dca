//! The revocation lists in `ca.crl`.

use std::cmp::Reverse;

use rustls_pki_types::CertificateRevocationListDer;
use rustls_pki_types::pem::PemObject as _;
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_parser::parse_x509_crl;

use super::normalize::{Normalized, normalize_list};

#[derive(Debug)]
pub(super) struct RevocationList {
    pub(super) der: Vec<u8>,
    pub(super) parsed: CertRevocationList<'static>,
    pub(super) normalized: Option<Normalized>,
    /// The distinguished name, in DER.
    pub(super) issuer: Vec<u8>,
    /// `thisUpdate` and `nextUpdate`, in seconds since the Unix epoch.
    issued: i64,
    pub(super) expires: i64,
}

impl RevocationList {
    /// Returns `None` if any list is invalid. The newest comes first, because webpki uses only the first one
    /// of an issuer.
    pub(super) fn parse_all(pem: &[u8]) -> Option<Vec<Self>> {
        let mut lists = Vec::new();
        for der in CertificateRevocationListDer::pem_slice_iter(pem) {
            lists.push(Self::parse(&der.ok()?)?);
        }
        if lists.is_empty() && !pem.trim_ascii().is_empty() {
            return None;
        }

        // Within one second, the list that was appended is the newer one.
        lists.reverse();
        lists.sort_by_key(|list| Reverse(list.issued));
        Some(lists)
    }

    fn parse(der: &[u8]) -> Option<Self> {
        let (_, list) = parse_x509_crl(der).ok()?;
        let normalized = normalize_list(&list);
        let accepted = normalized.as_ref().map_or(der, |normalized| &normalized.der);

        Some(Self {
            der: der.to_vec(),
            parsed: OwnedCertRevocationList::from_der(accepted).ok()?.into(),
            normalized,
            issuer: list.issuer().as_raw().to_vec(),
            issued: list.last_update().timestamp(),
            expires: list.next_update()?.timestamp(),
        })
    }
}
