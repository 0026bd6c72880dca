//! This node's keys, in `DATA-DIR/wireguard`.

use std::path::{Path, PathBuf};

use svcnet_wireguard::PrivateKey;

use super::Channel;

const NODE: &str = "node.key";
const VPN: &str = "vpn.key";

/// The keys, each read or generated on first use.
pub(super) struct Keys {
    directory: PathBuf,
    node: Option<PrivateKey>,
    vpn: Option<PrivateKey>,
}

impl Keys {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            directory: data_dir.join("wireguard"),
            node: None,
            vpn: None,
        }
    }

    pub(super) fn of(&mut self, channel: Channel) -> anyhow::Result<&PrivateKey> {
        let (key, file) = match channel {
            Channel::Direct | Channel::Relayed => (&mut self.node, NODE),
            Channel::Vpn => (&mut self.vpn, VPN),
        };
        match key {
            Some(key) => Ok(key),
            None => {
                let loaded = PrivateKey::read_or_create(&self.directory.join(file))?;
                Ok(key.insert(loaded))
            }
        }
    }

    /// Replaces the node's key, writing it to disk first.
    pub(super) fn replace(&mut self) -> anyhow::Result<()> {
        let key = PrivateKey::generate();
        key.save(&self.directory.join(NODE))?;
        self.node = Some(key);
        Ok(())
    }

    /// Removes the VPN key, which a clone also shares with its original.
    pub(super) fn remove_vpn(&mut self) -> std::io::Result<()> {
        self.vpn = None;
        svcnet_files::remove(&self.directory.join(VPN))
    }
}
