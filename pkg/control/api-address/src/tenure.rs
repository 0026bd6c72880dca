//! Remembers which cluster had the address first, so that a second one does not take it during a failover or
//! after a power failure.
//!
//! The heartbeats of another cluster cannot be authenticated. They therefore count only until a server has
//! seen its own cluster hold the address.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use svcnet_files::PRIVATE;
use svcnet_runtime::task::spawn_blocking;
use tokio::sync::watch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tenure {
    Unknown,
    Own,
    Foreign,
}

/// `DATA-DIR/api-address`. Its content applies only to the address that it names.
#[derive(Debug, Clone)]
pub(crate) struct TenureFile {
    path: PathBuf,
    address: IpAddr,
}

impl TenureFile {
    pub(crate) fn new(data_dir: &Path, address: IpAddr) -> Self {
        Self {
            path: data_dir.join("api-address"),
            address,
        }
    }

    pub(crate) fn read(&self) -> Tenure {
        let text = std::fs::read_to_string(&self.path).unwrap_or_default();
        [Tenure::Own, Tenure::Foreign]
            .into_iter()
            .find(|&tenure| text == self.text(tenure))
            .unwrap_or(Tenure::Unknown)
    }

    /// Writes each change, so that the election's thread never waits for the disk.
    pub(crate) async fn follow(self, mut changes: watch::Receiver<Tenure>) {
        while changes.changed().await.is_ok() {
            let tenure = *changes.borrow_and_update();
            let file = self.clone();
            _ = spawn_blocking(move || file.write(tenure)).await;
        }
    }

    /// Blocks. After a failure, the next process learns the tenure from the link again.
    fn write(&self, tenure: Tenure) {
        if let Err(error) = svcnet_files::replace(&self.path, self.text(tenure).as_bytes(), PRIVATE) {
            let file = self.path.display();
            tracing::warn!(%file, reason = %error, "cannot record which cluster has the API address");
        }
    }

    fn text(&self, tenure: Tenure) -> String {
        let word = match tenure {
            Tenure::Unknown => "unknown",
            Tenure::Own => "own",
            Tenure::Foreign => "foreign",
        };
        format!("{} {word}\n", self.address)
    }
}
