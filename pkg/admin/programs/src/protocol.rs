//! The download API of a server, below `/svcnet/v1/install/`. All requests are GETs.
//!
//! | path | response |
//! |---|---|
//! | `join` | [`JoinOffer`] |
//! | `script` | the shell script that installs an agent; only for join tokens |
//! | `server` | [`ServerOffer`]; only for administrators and the servers' token |
//! | `server/token` | [`ServerToken`]; only for administrators |
//! | `server/script` | the shell script that installs a further server; only for the servers' token |
//! | `binaries/NAME` | [`BinaryOffer`] for `svcnet-ARCH` or `svcnet-core-ARCH` |
//! | `binaries/NAME/content` | that binary |
//! | `runtime/ARCH` | [`RuntimeOffer`] |
//! | `runtime/ARCH/programs/NAME` | one of its programs |
//! | `runtime/ARCH/bundle` | its bundle |

use serde::{Deserialize, Serialize};

use crate::checksum::Fingerprint;
use crate::component::Architecture;
use crate::etcd_version::EtcdVersion;
use crate::manifest::Manifest;

/// The information that a new host needs before it can trust the server.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct JoinOffer {
    /// The URL of this particular server: other servers, which share its virtual address, have other keys.
    pub(crate) url: String,
    pub(crate) key_sha256: String,
    /// The flags of `svcnet install`.
    pub(crate) flags: Vec<String>,
}

/// The information that a further server needs from a server with managed etcd.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerOffer {
    pub(crate) join: JoinOffer,
    /// The files of this server that a further one needs too.
    pub(crate) files: Vec<String>,
    /// The versions of the members that respond.
    pub(crate) etcd_versions: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ServerToken {
    pub(crate) token: String,
}

/// An svcnet binary that a server offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BinaryOffer {
    pub(crate) name: String,
    pub(crate) version: String,
    #[serde(flatten)]
    pub(crate) file: Fingerprint,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RuntimeOffer {
    /// The components whose programs are served one by one.
    pub(crate) programs: Manifest,
    /// The components to take from the bundle.
    pub(crate) bundled: Manifest,
    /// The path on the server at which a bundle supplies further or better programs.
    #[serde(rename = "bundlePath")]
    pub(crate) bundle_path: String,
}

impl ServerOffer {
    /// The URL of the server that made the offer.
    pub fn url(&self) -> &str {
        &self.join.url
    }

    /// The settings that the servers share, as names and values.
    pub fn settings(&self) -> Vec<(&str, &str)> {
        let mut settings = Vec::new();
        for flag in &self.join.flags {
            if let Some(setting) = flag.trim_start_matches('-').split_once('=') {
                settings.push(setting);
            }
        }
        settings
    }

    pub fn files(&self) -> &[String] {
        &self.files
    }

    pub fn etcd_versions(&self) -> Vec<EtcdVersion> {
        self.etcd_versions
            .iter()
            .filter_map(|version| version.parse().ok())
            .collect()
    }
}

impl BinaryOffer {
    pub fn version(&self) -> &str {
        &self.version
    }

    /// The binary's SHA-256 hash in hexadecimal.
    pub fn sha256(&self) -> &str {
        self.file.sha256.as_str()
    }
}

/// The name of a binary among the release files.
pub(crate) fn binary_name(architecture: Architecture, is_core: bool) -> String {
    if is_core {
        format!("svcnet-core-{architecture}")
    } else {
        format!("svcnet-{architecture}")
    }
}
