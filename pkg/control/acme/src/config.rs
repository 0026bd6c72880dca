//! The settings of the controller.

use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

#[derive(Debug, Clone)]
pub struct Config {
    pub(crate) email: String,
    /// The URL of the CA's directory.
    pub(crate) server: String,
    /// CAs to trust for that URL, besides the host's.
    pub(crate) roots: Vec<CertificateDer<'static>>,
}

impl Config {
    /// Fails if the file has no certificate.
    pub fn new(email: &str, server: &str, ca_file: Option<&Path>) -> Result<Self, String> {
        let read = |path: &Path| {
            let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            match all {
                Ok(roots) if !roots.is_empty() => Ok(roots),
                Ok(_) => Err(format!(
                    "{} contains no certificate in PEM format",
                    path.display()
                )),
                Err(error) => Err(format!("{}: {error}", path.display())),
            }
        };
        Ok(Self {
            email: email.to_string(),
            server: server.to_string(),
            roots: ca_file.map(read).transpose()?.unwrap_or_default(),
        })
    }
}
