//! The trusted CAs. As in Go's crypto/x509, they are those of one bundle and of a list of directories, and
//! each variable replaces only its own part. A proxy's CA in `SSL_CERT_FILE` thus adds to the public ones.

use std::path::Path;

use rustls::RootCertStore;
use rustls_native_certs::load_certs_from_paths;

use super::{Settings, Variable};

/// The bundles of Linux distributions. The first one that exists counts.
const BUNDLES: [&str; 7] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
    "/opt/etc/ssl/certs/ca-certificates.crt",
];
const DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";

/// Reads the CAs of the current settings, or of the environment alone if the settings file is invalid.
pub fn trusted_roots() -> RootCertStore {
    Settings::current()
        .unwrap_or_else(|_| Settings::default().with_environment())
        .roots()
}

impl Settings {
    /// Reads the CAs from the disk. The result is empty if there are none.
    pub fn roots(&self) -> RootCertStore {
        let bundle = match self.get(Variable::CertFile) {
            Some(file) => Some(Path::new(file)),
            None => BUNDLES.into_iter().map(Path::new).find(|path| path.exists()),
        };

        let mut certificates = load_certs_from_paths(bundle, None).certs;
        for directory in self.get(Variable::CertDir).unwrap_or(DIRECTORIES).split(':') {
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
