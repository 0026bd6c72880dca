//! Starts backends, switches between them, and cleans up after the old one.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use svcnet_model::connection_policy::ConnectionPolicy;
use svcnet_netlink::local::LocalFor;
use svcnet_netlink::{Rtnl, nft};
use svcnet_runtime::feature::Faults;

use super::{Choice, fallback_order};
use crate::backend::Backend;
use crate::config::Config;
use crate::engine::Engine;
use crate::error::Error;
use crate::faults;
use crate::ipvs::{self, Drained, Ipvs};
use crate::nftables::{self, Nftables};
use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;
use crate::tracking;
use crate::userspace::{self, Relays, Restart, Userspace};

/// Node ports work on 127.0.0.1 only if the kernel routes loopback addresses. One of our rules prevents
/// access from other hosts.
pub(crate) const ROUTE_LOCALNET: &str = "net/ipv4/conf/all/route_localnet";

/// The current mode, and everything needed to open the others.
pub(crate) struct Modes {
    config: Config,
    sysctls: Sysctls,
    policy: Option<Arc<dyn ConnectionPolicy>>,
    /// Relay threads, created when userspace mode is first used. Relayed connections outlive the mode.
    relays: Option<Arc<Relays>>,
    restart: Restart,
    choice: Choice,
    /// Other modes that may have left objects in the kernel.
    leftovers: Vec<Mode>,
    /// Whether connections of ipvs mode drain in nftables mode.
    is_draining: bool,
    faults: Faults,
}

impl Modes {
    /// Opens the first backend, without changing the kernel.
    pub(crate) fn start(
        config: Config,
        sysctls: Sysctls,
        policy: Option<Arc<dyn ConnectionPolicy>>,
        restart: Restart,
        faults: Faults,
    ) -> anyhow::Result<(Self, Box<dyn Backend>)> {
        let requested = config.mode;
        let mut modes = Self {
            config,
            sysctls,
            policy,
            relays: None,
            restart,
            choice: Choice {
                requested,
                used: requested,
                unavailable: Vec::new(),
                relaying: false,
            },
            leftovers: Vec::new(),
            is_draining: false,
            faults,
        };

        for mode in fallback_order(requested) {
            match modes.open(*mode) {
                Ok(backend) => {
                    modes.choice.used = *mode;
                    modes.leftovers = Mode::ALL.into_iter().filter(|other| other != mode).collect();
                    modes.choice.log();
                    return Ok((modes, backend));
                }
                Err(error) => modes.choice.unavailable.push((*mode, error.to_string())),
            }
        }

        bail!(reasons(&modes.choice.unavailable))
    }

    /// Opens a backend, or returns why this host does not support it.
    fn open(&mut self, mode: Mode) -> anyhow::Result<Box<dyn Backend>> {
        self.try_open(mode).map_err(|error| match mode {
            Mode::Nftables => {
                anyhow!(
                    "{error}; this mode requires root and a kernel with nf_tables (CONFIG_NF_TABLES, \
                     CONFIG_NFT_NAT)"
                )
            }
            Mode::Ipvs | Mode::Userspace => error.into(),
        })
    }

    fn try_open(&mut self, mode: Mode) -> Result<Box<dyn Backend>, Error> {
        let config = &self.config;
        Ok(match mode {
            Mode::Nftables => {
                let mut backend = Nftables::open(&config.cluster_cidrs, &config.service_cidrs)?;
                backend.faults = self.faults.clone();
                self.route_loopback();
                Box::new(backend)
            }
            Mode::Ipvs => {
                let mut backend = Ipvs::open(&ipvs::Config {
                    pod_networks: config.cluster_cidrs.clone(),
                    service_networks: config.service_cidrs.clone(),
                    sysctls: Some(self.sysctls.clone()),
                })?;
                backend.faults = self.faults.clone();
                Box::new(backend)
            }
            Mode::Userspace => {
                let relays = match &self.relays {
                    Some(relays) => relays.clone(),
                    None => Relays::restartable(
                        &config.cluster_cidrs,
                        self.sysctls.clone(),
                        self.policy.clone(),
                        self.restart.clone(),
                    )?,
                };
                let relays = self.relays.insert(relays);
                let backend = Userspace::open(relays)?;
                Box::new(backend)
            }
        })
    }

    fn serves_loopback(config: &Config) -> bool {
        config.node_ports.answers_on(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }

    fn route_loopback(&self) {
        let result = if Self::serves_loopback(&self.config) {
            self.sysctls.set(Mode::Nftables, ROUTE_LOCALNET, "1")
        } else {
            self.sysctls.restore(Mode::Nftables, &[ROUTE_LOCALNET]).map(drop)
        };

        self.faults.set(faults::LOOPBACK, result.err());
    }

    pub(crate) fn choice(&self) -> &Choice {
        &self.choice
    }

    /// Applies a changed configuration, and returns whether that changed the mode.
    pub(crate) fn configure(&mut self, config: &Config, engine: &mut Engine) -> bool {
        let previous = std::mem::replace(&mut self.config, config.clone());
        let changed = Self::serves_loopback(&previous) != Self::serves_loopback(config);
        if changed && self.choice.used == Mode::Nftables {
            self.route_loopback();
        }

        engine.set_scheduler(config.scheduler);
        engine.set_node_ports(config.node_ports.clone());
        engine.set_tuning(config.tuning());
        self.switch(config.mode, engine)
    }

    /// Switches to a mode or the next one that this host supports, and returns whether that changed the mode.
    pub(crate) fn switch(&mut self, requested: Mode, engine: &mut Engine) -> bool {
        if requested == self.choice.requested {
            self.faults.clear(faults::SWITCH);
            return false;
        }

        let previous = self.choice.used;
        let mut unavailable = Vec::new();
        for mode in fallback_order(requested) {
            if *mode != previous {
                let started = self.open(*mode).and_then(|new| Ok(engine.switch(new)?));
                if let Err(error) = started {
                    // The backend may have programmed some objects.
                    self.leftovers.push(*mode);
                    unavailable.push((*mode, error.to_string()));
                    continue;
                }

                self.leftovers.retain(|leftover| leftover != mode);
                self.leftovers.push(previous);
                let was_draining = std::mem::take(&mut self.is_draining);
                if was_draining && *mode != Mode::Ipvs {
                    self.leftovers.push(Mode::Ipvs);
                }

                self.faults.clear(faults::DRAIN);
                if *mode != Mode::Nftables {
                    self.faults.clear(faults::LOOPBACK);
                }
                if *mode == Mode::Userspace {
                    self.faults.clear(faults::STALE_CONNECTIONS);
                }
                tracing::info!(from = %previous, to = %mode, "proxy mode changed");
            }

            self.choice = Choice {
                requested,
                used: *mode,
                unavailable,
                relaying: false,
            };
            self.update_relaying();
            self.choice.log();
            self.faults.clear(faults::SWITCH);
            return *mode != previous;
        }

        self.faults.raise(faults::SWITCH, &reasons(&unavailable));
        self.choice.unavailable = unavailable;
        false
    }

    /// Checks whether connections of an earlier userspace mode are still relayed.
    fn update_relaying(&mut self) {
        let in_use = self
            .relays
            .as_ref()
            .is_some_and(|relays| relays.has_remote_connections());
        self.choice.relaying = in_use && self.choice.used != Mode::Userspace;
    }

    /// Removes the objects of other modes from the kernel. Call only after the current mode has programmed
    /// everything.
    pub(crate) fn remove_leftovers(&mut self, engine: &Engine) {
        if self.leftovers.contains(&Mode::Userspace) {
            // The previous process may still be relaying.
            drop(self.restart.handover.take());
        }

        let mut failed = Vec::new();
        for mode in std::mem::take(&mut self.leftovers) {
            if mode == self.choice.used {
                continue;
            }

            match self.remove(mode, engine) {
                Ok(Drained::Done) => tracing::info!(%mode, "cleaned up after another proxy mode"),
                Ok(Drained::Nothing) => {}
                Ok(Drained::Pending(services)) => {
                    tracing::info!(%mode, services, "draining open connections of another proxy mode");
                    self.is_draining = true;
                }
                Err(error) if has_objects(mode) => failed.push((mode, error.to_string())),
                // A kernel without support for the mode fails here too.
                Err(error) => tracing::debug!(%mode, %error, "cannot clean up after another proxy mode"),
            }
        }

        // The next sync tries again.
        self.leftovers.extend(failed.iter().map(|(mode, _)| *mode));
        self.faults
            .set(faults::LEFTOVERS, (!failed.is_empty()).then(|| reasons(&failed)));
    }

    fn remove(&self, mode: Mode, engine: &Engine) -> Result<Drained, Error> {
        match (mode, self.choice.used) {
            (Mode::Ipvs, Mode::Nftables) => {
                let result = ipvs::drain()?;
                if result.lost_datagrams {
                    flush_datagram_entries(engine)?;
                }

                if let Drained::Pending(_) = result.drained {
                    return Ok(result.drained);
                }

                if restore_ipvs(&self.sysctls)? {
                    return Ok(Drained::Done);
                }
                Ok(result.drained)
            }
            // Running relays release their addresses themselves.
            (Mode::Userspace, _) if self.relays.is_some() => Ok(Drained::Nothing),
            _ => {
                let existed = remove(mode, &self.sysctls)?;
                if existed && mode == Mode::Nftables {
                    flush_datagram_entries(engine)?;
                }
                Ok(existed.into())
            }
        }
    }

    /// Whether [`Self::drain_previous_mode`] must be called: connections of a previous mode are still open.
    pub(crate) fn needs_cleanup(&self) -> bool {
        self.is_draining || self.choice.relaying
    }

    /// Removes the objects that the connections of a previous mode no longer need.
    pub(crate) fn drain_previous_mode(&mut self, engine: &Engine) {
        if self.choice.relaying {
            self.update_relaying();
        }

        if !self.is_draining {
            return;
        }

        let mode = Mode::Ipvs;
        let result = self.remove(mode, engine);
        if let Ok(Drained::Done | Drained::Nothing) = result {
            self.is_draining = false;
            tracing::info!(%mode, "drained the last connection and cleaned up after the previous proxy mode");
        }
        self.faults.set(faults::DRAIN, result.err());
    }
}

fn reasons(failures: &[(Mode, String)]) -> String {
    let texts = failures.iter().map(|(mode, reason)| format!("{mode}: {reason}"));
    Vec::from_iter(texts).join("; ")
}

/// Whether the kernel is known to have objects of a mode.
fn has_objects(mode: Mode) -> bool {
    match mode {
        Mode::Nftables => nft::Socket::open()
            .and_then(|mut socket| socket.has_any(nftables::layout::table))
            .unwrap_or(false),
        Mode::Ipvs => Rtnl::open()
            .and_then(|mut rt| rt.link(ipvs::LINK))
            .is_ok_and(|link| link.is_some()),
        Mode::Userspace => Rtnl::open()
            .and_then(|mut rt| rt.local_addresses(LocalFor::Relays))
            .is_ok_and(|addresses| !addresses.is_empty()),
    }
}

/// Deletes the datagram conntrack entries of all frontends, so that clients follow the current mode.
fn flush_datagram_entries(engine: &Engine) -> Result<(), Error> {
    nftables::forget(engine.desired().map(|frontend| frontend.key))?;
    Ok(())
}

/// Removes all objects of a mode, and returns whether any existed.
fn remove(mode: Mode, sysctls: &Sysctls) -> Result<bool, Error> {
    Ok(match mode {
        Mode::Nftables => {
            // Restore this before deleting the rule that protects loopback from neighbouring hosts.
            let restored = sysctls.restore(Mode::Nftables, &[ROUTE_LOCALNET])?;
            nftables::cleanup()? || restored
        }
        Mode::Ipvs => {
            let cleared = ipvs::cleanup()?;
            restore_ipvs(sysctls)? || cleared
        }
        Mode::Userspace => userspace::cleanup(sysctls)?,
    })
}

/// Restores the kernel parameters that ipvs mode changed, and returns whether there were any.
fn restore_ipvs(sysctls: &Sysctls) -> Result<bool, Error> {
    let names: Vec<&'static str> = ipvs::SYSCTLS
        .iter()
        .chain(&ipvs::STRICT_ARP)
        .map(|(name, _)| *name)
        .collect();
    let restored = sysctls.restore(Mode::Ipvs, &names)?;
    Ok(ipvs::restore_timeouts(sysctls)? || restored)
}

/// Removes the objects of all modes, and returns the modes that had any.
pub(crate) fn cleanup(sysctls: &Sysctls) -> anyhow::Result<Vec<Mode>> {
    let mut cleared = Vec::new();
    let mut failed = Vec::new();
    for mode in Mode::ALL {
        match remove(mode, sysctls) {
            Ok(true) => cleared.push(mode),
            Ok(false) => {}
            Err(error) => failed.push(format!("{mode}: {error}")),
        }
    }

    if let Err(error) = tracking::restore(sysctls) {
        failed.push(error.to_string());
    }

    if !failed.is_empty() {
        bail!(failed.join("; "));
    }
    Ok(cleared)
}

#[cfg(test)]
#[path = "switch_tests.rs"]
mod tests;
