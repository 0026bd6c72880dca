//! Creates, reads and changes devices of either implementation.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use svcnet_netlink::Rtnl;
use svcnet_netlink::link::{Change as LinkChange, Kind, Link};
use svcnet_netlink::rt::Shared;
use svcnet_netlink::wireguard::{Change, Device, KIND, PeerChange, Wireguard};

use crate::userspace::{control, process};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Implementation {
    Kernel,
    Userspace,
}

/// A device that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handle {
    pub name: &'static str,
    pub index: u32,
    pub implementation: Implementation,
}

/// Returns the path of a userspace device's control socket.
pub fn control_socket(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join(format!("{name}.sock"))
}

/// The devices of the calling thread's network namespace.
pub struct Devices {
    run_dir: PathBuf,
    kernel: Option<Wireguard>,
}

impl Devices {
    pub fn new(run_dir: &Path) -> Self {
        Self {
            run_dir: run_dir.to_path_buf(),
            kernel: None,
        }
    }

    /// Returns the device of this name, up and with this port and MTU. Creates or replaces it as needed.
    pub async fn ensure(
        &mut self,
        rt: &mut Rtnl<Shared>,
        name: &'static str,
        port: u16,
        mtu: u32,
    ) -> anyhow::Result<Handle> {
        let link = match rt.link(name).await? {
            Some(link) if self.adopt(&link, port)? => link,
            _ => self.create(rt, name, port).await?,
        };

        let is_tun = link.kind.is_tun();
        let handle = Handle {
            name,
            index: link.index,
            implementation: if is_tun {
                Implementation::Userspace
            } else {
                Implementation::Kernel
            },
        };

        if !is_tun && self.read(handle)?.port != port {
            self.change(handle, &[Change::Port(port)])
                .with_context(|| format!("open UDP port {port}"))?;
        }

        if !link.up || link.mtu != mtu {
            let change = LinkChange {
                mtu: Some(mtu),
                ..LinkChange::up()
            };
            match rt.change_link(link.index, &change).await {
                Err(error) if error.is_in_use() => bail!(process::port_in_use(port)),
                changed => changed?,
            }
        }

        Ok(handle)
    }

    /// Returns whether the link can be kept. A process of another release is replaced, so that an upgrade
    /// also updates the data plane.
    fn adopt(&self, link: &Link, port: u16) -> anyhow::Result<bool> {
        match &link.kind {
            Kind::Other(kind) if kind == KIND => Ok(true),
            kind if kind.is_tun() => {
                let identity = control::identity(&self.socket(&link.name))
                    .with_context(|| format!("query the process of {}", link.name))?;
                let identity = match identity {
                    Some(identity) if identity.port == port => identity,
                    _ => return Ok(false),
                };

                let is_current = identity == control::Identity::current(port);
                Ok(is_current || process::take_over(&link.name, port, &self.socket(&link.name)).is_ok())
            }
            _ => Ok(false),
        }
    }

    async fn create(&self, rt: &mut Rtnl<Shared>, name: &str, port: u16) -> anyhow::Result<Link> {
        // Fails if there is no previous process, and may fail with one of another release.
        let previous = control::read(&self.socket(name)).unwrap_or_default();
        rt.delete_link_named(name).await?;

        match rt.add_wireguard(name).await {
            Err(error) if error.is_unsupported() => {
                let directory = &self.run_dir;
                std::fs::create_dir_all(directory)
                    .with_context(|| format!("create {}", directory.display()))?;
                process::start(name, port, &self.socket(name))?;

                // Keep peer endpoints: NAT traversal takes seconds.
                let endpoints = previous.peers.iter().map(|peer| {
                    Change::Peer(PeerChange {
                        key: peer.key,
                        endpoint: peer.endpoint,
                        keepalive_seconds: 0,
                        allowed: Vec::new(),
                    })
                });
                control::change(&self.socket(name), &endpoints.collect::<Vec<_>>())?;
            }
            added => added?,
        }

        rt.link(name)
            .await?
            .with_context(|| format!("link {name} has disappeared"))
    }

    pub fn read(&mut self, device: Handle) -> anyhow::Result<Device> {
        match device.implementation {
            Implementation::Kernel => Ok(self.kernel()?.device(device.name)?),
            Implementation::Userspace => control::read(&self.socket(device.name))
                .with_context(|| format!("read WireGuard device {}", device.name)),
        }
    }

    /// Applies changes in order.
    pub fn change(&mut self, device: Handle, changes: &[Change]) -> anyhow::Result<()> {
        match device.implementation {
            _ if changes.is_empty() => Ok(()),
            Implementation::Kernel => Ok(self.kernel()?.change(device.name, changes)?),
            Implementation::Userspace => control::change(&self.socket(device.name), changes)
                .with_context(|| format!("configure WireGuard device {}", device.name)),
        }
    }

    fn kernel(&mut self) -> anyhow::Result<&mut Wireguard> {
        if self.kernel.is_none() {
            self.kernel = Wireguard::open()?;
        }
        self.kernel
            .as_mut()
            .context("the kernel does not support WireGuard")
    }

    fn socket(&self, name: &str) -> PathBuf {
        control_socket(&self.run_dir, name)
    }
}
