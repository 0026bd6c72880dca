//! What the command line passes to this crate.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use svcnet_model::wellknown::API_PORT;
use svcnet_store::EtcdConfig;

use crate::record::Identity;
use crate::{CLIENT_PORT, PEER_PORT};

pub(crate) const DEFAULT_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The API server's part of a data directory. The commands that only inspect or stop etcd do not depend on
/// it.
pub trait ServerData: Send + Sync {
    /// A token in the format of join tokens that all servers of this cluster accept, and that is never
    /// rotated. `None` if the directory has no CA.
    fn peer_token(&self) -> Option<String>;

    /// A snapshot of the stopped embedded store.
    fn export_embedded(&self) -> anyhow::Result<Vec<u8>>;

    /// A snapshot of an etcd that is about to be replaced.
    fn export<'a>(&'a self, etcd: &'a EtcdConfig) -> LocalBoxFuture<'a, anyhow::Result<Vec<u8>>>;

    /// Restores a snapshot to an empty etcd, and verifies it. Returns the number of objects.
    fn import<'a>(
        &'a self,
        snapshot: &'a Path,
        etcd: &'a EtcdConfig,
    ) -> LocalBoxFuture<'a, anyhow::Result<u64>>;
}

/// The datastore that the settings ask for. It matters only until this server is a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DatastoreMode {
    Embedded,
    /// `--datastore-endpoint`
    External,
    /// `--cluster-init`
    Found,
    /// `--server`
    Join,
}

#[derive(Clone)]
#[non_exhaustive]
pub struct Config {
    pub data_dir: PathBuf,
    pub data: Arc<dyn ServerData>,
    pub mode: DatastoreMode,
    /// The node name, which is also the member's.
    pub name: String,
    pub address: IpAddr,
    pub client_port: u16,
    pub peer_port: u16,
    pub api_port: u16,
    /// `--api-address`
    pub api_address: Option<IpAddr>,
    /// The program; `None` to search `PATH`.
    pub etcd_path: Option<PathBuf>,
    /// The URLs of `--server`, separated by commas.
    pub servers: String,
    pub token: Option<String>,
    pub certificate_lifetime: Duration,
    /// The values that all servers must agree on, by the names of their flags.
    pub settings: BTreeMap<String, String>,
}

impl Config {
    pub fn new(data_dir: &Path, data: Arc<dyn ServerData>, name: &str, address: IpAddr) -> Self {
        Self {
            data_dir: data_dir.to_path_buf(),
            data,
            mode: DatastoreMode::Embedded,
            name: name.to_string(),
            address,
            client_port: CLIENT_PORT,
            peer_port: PEER_PORT,
            api_port: API_PORT,
            api_address: None,
            etcd_path: None,
            servers: String::new(),
            token: None,
            certificate_lifetime: DEFAULT_CERTIFICATE_LIFETIME,
            settings: BTreeMap::new(),
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        Identity {
            name: self.name.clone(),
            address: self.address,
            client_port: self.client_port,
            peer_port: self.peer_port,
        }
    }
}
