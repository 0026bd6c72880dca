//! Selects the backend, and switches to another.
//!
//! The mode is set by `--proxy-mode`, and at run time by the ConfigMap `kube-proxy` in `kube-system`
//! (`kube_proxy_config.rs` parses it, `config_map.rs` watches it). If the kernel does not support a mode, the
//! proxy falls back from ipvs to nftables and from nftables to userspace; `report.rs` reports the mode in
//! use, and the reason.
//!
//! A switch does not interrupt services (`switch.rs`):
//! 1. the new backend is opened and programs everything while the old one serves;
//! 2. the old backend's objects are removed. While both exist, the one that sees a connection first handles
//!    it: nf_tables rules translate a packet before it can reach a socket;
//! 3. sockets accept connections in flight for another second.
//!
//! Established connections survive. The state of translated connections is in conntrack, not in our tables.
//! They only need some NAT rule in any table (the overlay has one), because the kernel stops connection
//! tracking when the last such rule is removed. Relayed connections stay in this process, and their addresses
//! stay local until they close. Conntrack entries for datagrams are deleted, so that the next datagram goes
//! through the new mode.
//!
//! At startup, the proxy removes the leftovers of other modes once the current mode has programmed
//! everything.

mod config_map;
mod kube_proxy_config;
mod report;
mod switch;

use std::fmt;

use svcnet_model::proxy_mode::{IMPLEMENTED_BY, STILL_RELAYING, USING_FALLBACK};

use crate::proxy_mode::Mode;

pub(crate) use config_map::ConfigMapWatch;
pub use kube_proxy_config::CONFIG_MAP;
pub(crate) use kube_proxy_config::KubeProxyConfig;
pub use report::CONDITION;
pub(crate) use report::{reconcile_condition, report_mode};
pub(crate) use switch::Modes;
pub(crate) use switch::cleanup;

/// The modes to try, in order.
pub(crate) const fn fallback_order(requested: Mode) -> &'static [Mode] {
    match requested {
        Mode::Ipvs => &[Mode::Ipvs, Mode::Nftables, Mode::Userspace],
        Mode::Nftables => &[Mode::Nftables, Mode::Userspace],
        Mode::Userspace => &[Mode::Userspace],
    }
}

/// The configured mode, and the one in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) requested: Mode,
    pub(crate) used: Mode,
    /// Modes that were tried before, and why they are not supported.
    pub(crate) unavailable: Vec<(Mode, String)>,
    /// Whether connections from an earlier userspace mode are still open. Other nodes must keep accepting
    /// them.
    pub(crate) relaying: bool,
}

impl Choice {
    fn log(&self) {
        if self.requested != self.used {
            tracing::warn!(
                asked = %self.requested, used = %self.used, reason = %self,
                "this host does not support the configured proxy mode"
            );
        }
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.requested == self.used {
            write!(f, "{IMPLEMENTED_BY}{}", self.used)?;
        } else {
            write!(f, "asked for {}{USING_FALLBACK}{}", self.requested, self.used)?;
            for (index, (mode, reason)) in self.unavailable.iter().enumerate() {
                let separator = if index == 0 { ":" } else { ";" };
                write!(f, "{separator} no {mode}: {reason}")?;
            }
        }

        if self.relaying {
            write!(f, "; {STILL_RELAYING}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_choice_prints_its_reasons() {
        let choice = Choice {
            requested: Mode::Ipvs,
            used: Mode::Userspace,
            unavailable: vec![
                (Mode::Ipvs, "not here".into()),
                (Mode::Nftables, "nor this".into()),
            ],
            relaying: false,
        };

        assert_eq!(
            choice.to_string(),
            "asked for ipvs, using userspace: no ipvs: not here; no nftables: nor this"
        );

        for mode in Mode::ALL {
            assert_eq!(fallback_order(mode).first(), Some(&mode));
            assert_eq!(
                fallback_order(mode).last(),
                Some(&Mode::Userspace),
                "which is always possible"
            );
        }
    }
}
