//! Stores this node's holdings in the run directory, so that a restarted announcer resumes them.
//!
//! The file is valid for one boot, because the connections that make it worth keeping an address are in the
//! kernel. It is therefore not synced, which could also delay heartbeats.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use svcnet_runtime::HostId;

use crate::ownership::Ranks;

/// The file in which the announcer keeps its holdings across restarts. It exists while the node holds an
/// address.
pub fn holdings_file(run_dir: &Path) -> PathBuf {
    run_dir.join("announcer-holdings.json")
}

#[derive(Serialize, Deserialize)]
struct Content {
    boot: String,
    holdings: Ranks,
}

pub(crate) struct HoldingsFile {
    path: PathBuf,
    /// Identifies the boot and the network namespace.
    boot: String,
    /// The holdings last written; `None` if the file's content is unknown.
    written: Option<Ranks>,
    has_failed: bool,
}

impl HoldingsFile {
    pub(crate) fn new(run_dir: &Path) -> Self {
        Self {
            path: holdings_file(run_dir),
            boot: HostId::this(None).to_string(),
            written: None,
            has_failed: false,
        }
    }

    /// The holdings of the previous announcer in this boot. A missing or damaged file has none.
    pub(crate) fn read(&self) -> Ranks {
        let text = fs::read(&self.path).unwrap_or_default();
        match serde_json::from_slice::<Content>(&text) {
            Ok(content) if content.boot == self.boot => content.holdings,
            _ => Ranks::new(),
        }
    }

    pub(crate) fn write(&mut self, holdings: Ranks) {
        if self.written.as_ref() == Some(&holdings) {
            return;
        }

        match self.replace(holdings.clone()) {
            Ok(()) => {
                self.has_failed = false;
                self.written = Some(holdings);
            }
            Err(error) => {
                if !self.has_failed {
                    let path = self.path.display();
                    tracing::warn!(
                        %path,
                        %error,
                        "cannot store the held addresses: they may move when this agent restarts"
                    );
                }

                // The next announcer must not claim addresses that have moved since the last write.
                _ = svcnet_files::remove(&self.path);
                self.has_failed = true;
                self.written = None;
            }
        }
    }

    fn replace(&self, holdings: Ranks) -> io::Result<()> {
        if holdings.is_empty() {
            return svcnet_files::remove(&self.path);
        }

        let boot = self.boot.clone();
        let draft = svcnet_files::temporary_path(&self.path);
        if let Some(directory) = self.path.parent() {
            fs::create_dir_all(directory)?;
        }

        let json = serde_json::to_vec(&Content { boot, holdings })?;
        fs::write(&draft, json)?;
        fs::rename(draft, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::holdings::{Priority, Rank};

    #[test]
    fn holdings_are_resumed_only_in_the_same_boot() {
        let directory = tempfile::tempdir().unwrap();
        let rank = Rank {
            priority: Priority::Used,
            term: 3,
        };
        let holdings: Ranks = [("172.30.0.200".parse().unwrap(), rank)].into();

        HoldingsFile::new(directory.path()).write(holdings.clone());

        let mut next = HoldingsFile::new(directory.path());
        assert_eq!(next.read(), holdings);

        next.boot.push('x');
        assert_eq!(next.read(), Ranks::new());

        next.write(Ranks::new());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);

        fs::write(holdings_file(directory.path()), "{\"boot\":").unwrap();
        assert_eq!(next.read(), Ranks::new());
    }
}
