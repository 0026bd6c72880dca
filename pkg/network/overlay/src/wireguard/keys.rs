//! This node's keys, in `DATA-DIR/wireguard`.

use std::path::{Path, PathBuf};

use svcnet_wireguard::PrivateKey;

use super::Channel;

const NODE: &str = "node.key";
const VPN: &str = "vpn.key";

/// Each key is read or created when it is first needed.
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
            None => Ok(key.insert(PrivateKey::read_or_create(&self.directory.join(file))?)),
        }
    }

    /// Replaces the node's key, first on the disk.
    pub(super) fn replace(&mut self) -> anyhow::Result<()> {
        let key = PrivateKey::generate();
        key.save(&self.directory.join(NODE))?;
        self.node = Some(key);
        Ok(())
    }

    /// Removes the VPN's key, which a clone has from its original too.
    pub(super) fn forget_vpn(&mut self) -> std::io::Result<()> {
        self.vpn = None;
        svcnet_files::remove(&self.directory.join(VPN))
    }
}
