//! The trusted CAs: those of the host, or only those in `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set.

use std::path::Path;

use rustls::RootCertStore;
use rustls_native_certs::load_certs_from_paths;

use super::{Settings, Variable};

/// Reads the CAs of the current settings, or of the environment alone if the settings file is invalid.
pub fn trusted_roots() -> RootCertStore {
    Settings::current()
        .unwrap_or_else(|_| Settings::default().with_environment())
        .roots()
}

impl Settings {
    /// Reads the CAs from the disk. The result is empty if there are none.
    pub fn roots(&self) -> RootCertStore {
        let bundle = self.get(Variable::CertFile).map(Path::new);
        let directories = self.get(Variable::CertDir);
        if bundle.is_none() && directories.is_none() {
            return svcnet_tls::system_roots();
        }

        let mut certificates = load_certs_from_paths(bundle, None).certs;
        for directory in directories.into_iter().flat_map(|list| list.split(':')) {
            certificates.extend(load_certs_from_paths(None, Some(Path::new(directory))).certs);
        }
        certificates.sort_unstable_by(|a, b| a[..].cmp(&b[..]));
        certificates.dedup();

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        roots
    }

    /// Whether `SSL_CERT_FILE` is set, but provides no certificate.
    pub fn has_unusable_cert_file(&self) -> bool {
        self.get(Variable::CertFile).is_some_and(|file| {
            load_certs_from_paths(Some(Path::new(file)), None)
                .certs
                .is_empty()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_variable_excludes_the_cas_of_the_host() {
        for text in ["SSL_CERT_FILE=/dev/null", "SSL_CERT_DIR=/nonexistent"] {
            assert!(Settings::parse(text).unwrap().roots().is_empty(), "{text}");
        }
    }
}
