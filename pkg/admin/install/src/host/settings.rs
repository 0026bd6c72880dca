//! The settings in a configuration file that matter to an installation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use svcnet_model::wellknown::{API_PORT, DEFAULT_DATA_DIR, DEFAULT_KUBECONFIG, DEFAULT_RUN_DIR};

pub(crate) const CNI_CONF_DIR: &str = "/etc/cni/net.d";
pub(crate) const CNI_BIN_DIR: &str = "/opt/cni/bin";
const REGISTRIES_FILE: &str = "/etc/svcnet/registries.yaml";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings(BTreeMap<String, String>);

impl From<BTreeMap<String, String>> for Settings {
    fn from(values: BTreeMap<String, String>) -> Self {
        Self(values)
    }
}

impl Settings {
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    pub(crate) fn path(&self, key: &str) -> Option<&Path> {
        self.get(key).map(Path::new)
    }

    /// The value, unless it is empty.
    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        self.get(key).filter(|value| !value.is_empty())
    }

    pub(crate) fn is_true(&self, key: &str) -> bool {
        self.get(key) == Some("true")
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.path("data-dir").unwrap_or(Path::new(DEFAULT_DATA_DIR))
    }

    pub(crate) fn run_dir(&self) -> &Path {
        self.path("run-dir").unwrap_or(Path::new(DEFAULT_RUN_DIR))
    }

    pub(crate) fn admin_kubeconfig(&self) -> &Path {
        self.path("kubeconfig-out")
            .unwrap_or(Path::new(DEFAULT_KUBECONFIG))
    }

    /// The API's virtual address, to which the administrator's kubeconfig refers.
    pub(crate) fn api_address(&self) -> Option<SocketAddr> {
        let address = self.text("api-address")?.parse().ok()?;
        let port = match self.text("secure-port") {
            Some(port) => port.parse().ok()?,
            None => API_PORT,
        };
        Some(SocketAddr::new(address, port))
    }

    /// The credentials of this host's node. They exist once it has joined.
    pub(crate) fn node_kubeconfig(&self) -> PathBuf {
        match self.path("kubeconfig") {
            Some(path) => path.to_path_buf(),
            None => self.data_dir().join("agent/kubeconfig.yaml"),
        }
    }

    pub(crate) fn registries_file(&self) -> &Path {
        self.path("private-registry")
            .unwrap_or(Path::new(REGISTRIES_FILE))
    }

    pub(crate) fn cni_conf_dir(&self) -> &Path {
        self.path("cni-conf-dir").unwrap_or(Path::new(CNI_CONF_DIR))
    }

    pub(crate) fn cni_bin_dir(&self) -> &Path {
        self.path("cni-bin-dir").unwrap_or(Path::new(CNI_BIN_DIR))
    }

    pub(crate) fn is_disabled(&self, role: &str) -> bool {
        self.get("disable")
            .unwrap_or_default()
            .split(',')
            .any(|name| name.trim() == role)
    }

    /// The keys whose values differ. Values are not returned, because they may be secret.
    pub(crate) fn differences(&self, other: &Self) -> Vec<String> {
        let keys: BTreeSet<&String> = self.0.keys().chain(other.0.keys()).collect();
        keys.into_iter()
            .filter(|key| self.get(key) != other.get(key))
            .cloned()
            .collect()
    }
}
