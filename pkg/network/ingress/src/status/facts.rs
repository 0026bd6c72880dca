//! The details that the ingress reports in `/status`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The details that the ingress of a node reports besides its readiness.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[non_exhaustive]
pub struct Facts {
    /// The number of served Ingresses.
    pub(crate) ingresses: usize,
    pub(crate) certificate_problems: Vec<String>,
    /// `None` if the self-signed certificate is in use.
    pub(crate) default_certificate: Option<DefaultCertificate>,
    /// The Unix socket that streams the access log.
    pub log: PathBuf,
    pub(crate) ports: Vec<u16>,
}

/// The certificate from `--default-ssl-certificate`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DefaultCertificate {
    pub(crate) names: Vec<String>,
    /// In seconds since the Unix epoch.
    pub(crate) expires: i64,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_keys_of_earlier_releases_are_read_and_written() {
        let reported = json!({
            "ingresses": 2,
            "certificateProblems": ["expired"],
            "defaultCertificate": {"names": ["shop.test"], "expires": 1},
            "log": "/run/log.sock",
            "ports": [80, 443],
        });

        let facts: Facts = serde_json::from_value(reported.clone()).unwrap();
        assert_eq!(serde_json::to_value(facts).unwrap(), reported);
    }
}
