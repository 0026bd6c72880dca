//! The files in the run directory through which two consecutive processes cooperate. They exist only on nodes
//! that have had a pod with a domain rule.

use std::fs::{self, File, TryLockError};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_files::PRIVATE;

use super::{Client, Clients};

/// How long to wait for the other process, which may hang. Resolvers give up after five seconds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_micros(200);

#[derive(Debug)]
pub(super) struct Files {
    clients: PathBuf,
    lock: PathBuf,
}

impl Files {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self {
            clients: run_dir.join("policy-domains.json"),
            lock: run_dir.join("policy-domains.lock"),
        }
    }

    pub(super) fn read_clients(&self) -> Clients {
        let text = fs::read_to_string(&self.clients).unwrap_or_default();
        let clients: Vec<(IpAddr, Client)> = serde_json::from_str(&text).unwrap_or_default();
        clients
            .into_iter()
            .map(|(address, client)| (address, Arc::new(client)))
            .collect()
    }

    pub(super) fn write_clients(&self, clients: &Clients) {
        let clients: Vec<(&IpAddr, &Client)> = clients
            .iter()
            .map(|(address, client)| (address, &**client))
            .collect();
        let content = serde_json::to_vec(&clients).unwrap_or_default();

        if let Err(error) = svcnet_files::replace(&self.clients, &content, PRIVATE) {
            let path = self.clients.display();
            tracing::warn!(%path, %error, "cannot save the pods that have domain rules for the next process");
            _ = svcnet_files::remove(&self.clients);
        }
    }

    /// Excludes the other process until the file is dropped. Returns `None` if that fails: losing a grant in
    /// a rebuild is better than making none.
    pub(super) fn lock(&self) -> Option<File> {
        let file = File::options()
            .create(true)
            .append(true)
            .mode(PRIVATE)
            .open(&self.lock)
            .ok()?;

        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => return Some(file),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    std::thread::sleep(LOCK_RETRY_INTERVAL);
                }
                Err(_) => return None,
            }
        }
    }
}
