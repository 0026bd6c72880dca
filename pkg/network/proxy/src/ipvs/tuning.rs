//! Strict ARP, and the timeouts of idle connections in IPVS (`ipvs.strictARP`, `ipvs.tcpTimeout`,
//! `tcpFinTimeout` and `udpTimeout` of kube-proxy's configuration).
//!
//! The original values are recorded with the kernel parameters (`crate::sysctls`) and restored when no other
//! value is configured.

use std::fmt;

use svcnet_netlink::ipvs as kernel;
use svcnet_netlink::sysctl;

use super::{Error, Ipvs, STRICT_ARP, SYSCTLS};
use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;
use crate::tuning::Timeouts;

/// The name under which the original timeouts are recorded.
pub const TIMEOUTS_KEY: &str = "ipvs/timeouts";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SetTimeouts {
    pub to: kernel::Timeouts,
    /// The values to restore later; `None` if this operation restores them.
    pub previous: Option<kernel::Timeouts>,
}

impl fmt::Display for SetTimeouts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kernel::Timeouts { tcp, tcp_fin, udp } = self.to;
        write!(f, "timeouts tcp {tcp} s, tcpfin {tcp_fin} s, udp {udp} s")
    }
}

impl SetTimeouts {
    /// Plans the timeouts, given the recorded original values in `recorded`. Returns `None` if nothing needs
    /// to change.
    fn plan(
        desired: Timeouts,
        current: kernel::Timeouts,
        recorded: Option<kernel::Timeouts>,
    ) -> Option<Self> {
        let before = recorded.unwrap_or(current);
        let to = desired.or(before);
        let previous = if desired == Timeouts::default() {
            None
        } else {
            Some(before)
        };

        let has_obsolete_record = recorded.is_some() && previous.is_none();
        if to == current && !has_obsolete_record {
            return None;
        }
        Some(Self { to, previous })
    }

    pub(super) fn apply(self, socket: &mut kernel::Socket, sysctls: Option<&Sysctls>) -> Result<(), Error> {
        if let Some(sysctls) = sysctls
            && let Some(previous) = self.previous
        {
            sysctls.record(TIMEOUTS_KEY, &format_record(previous))?;
        }

        socket.set_timeouts(self.to)?;

        if let Some(sysctls) = sysctls
            && self.previous.is_none()
        {
            sysctls.delete_record(TIMEOUTS_KEY)?;
        }
        Ok(())
    }
}

fn format_record(timeouts: kernel::Timeouts) -> String {
    format!("{} {} {}", timeouts.tcp, timeouts.tcp_fin, timeouts.udp)
}

fn recorded(sysctls: &Sysctls) -> Option<kernel::Timeouts> {
    let previous = sysctls.previous_values();
    let record = previous.get(TIMEOUTS_KEY)?;
    parse_record(record)
}

fn parse_record(record: &str) -> Option<kernel::Timeouts> {
    let mut numbers = record.split(' ').map(str::parse);
    Some(kernel::Timeouts {
        tcp: numbers.next()?.ok()?,
        tcp_fin: numbers.next()?.ok()?,
        udp: numbers.next()?.ok()?,
    })
}

/// Restores the original timeouts, and returns whether any changed.
pub(crate) fn restore(sysctls: &Sysctls) -> Result<bool, Error> {
    let Some(mut socket) = kernel::Socket::open()? else {
        return Ok(false);
    };
    let Some(previous) = recorded(sysctls) else {
        return Ok(false);
    };

    let current = socket.timeouts()?;
    if let Some(set) = SetTimeouts::plan(Timeouts::default(), current, Some(previous)) {
        set.apply(&mut socket, Some(sysctls))?;
    }
    Ok(current != previous)
}

/// Sets the timeouts recorded under [`TIMEOUTS_KEY`]. Ignores invalid records, and does nothing without IPVS.
pub fn restore_recorded_timeouts(record: &str) -> Result<(), Error> {
    if let Some(mut socket) = kernel::Socket::open()?
        && let Some(previous) = parse_record(record)
    {
        socket.set_timeouts(previous)?;
    }
    Ok(())
}

impl Ipvs {
    /// The kernel parameters to set.
    pub(super) fn plan_sysctls(&self) -> Result<Vec<(&'static str, &'static str)>, Error> {
        let strict = if self.tuning.strict_arp {
            &STRICT_ARP[..]
        } else {
            &[]
        };

        let mut to_set = Vec::new();
        for (name, value) in SYSCTLS.iter().chain(strict) {
            if sysctl::read(name)? != *value {
                to_set.push((*name, *value));
            }
        }
        Ok(to_set)
    }

    /// The kernel parameters to restore.
    pub(super) fn unneeded_sysctls(&self) -> Vec<&'static str> {
        match &self.sysctls {
            Some(sysctls) if !self.tuning.strict_arp => {
                sysctls.unneeded(STRICT_ARP.iter().map(|(name, _)| *name))
            }
            _ => Vec::new(),
        }
    }

    /// Records the parameters that this mode needs, for other modes that need the same.
    pub(super) fn claim_sysctls(&self) {
        if let Some(sysctls) = &self.sysctls {
            sysctls.set_needed(
                Mode::Ipvs,
                STRICT_ARP.map(|(name, _)| name),
                self.tuning.strict_arp,
            );
        }
    }

    /// The timeouts to set, if they differ.
    pub(super) fn plan_timeouts(&mut self) -> Result<Option<SetTimeouts>, Error> {
        let current = self.kernel.balancer.timeouts()?;
        let recorded = self.sysctls.as_ref().and_then(recorded);
        Ok(SetTimeouts::plan(self.tuning.timeouts, current, recorded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_timeouts_are_read_back() {
        let timeouts = kernel::Timeouts {
            tcp: 900,
            tcp_fin: 120,
            udp: 300,
        };
        assert_eq!(parse_record(&format_record(timeouts)), Some(timeouts));

        for record in ["", "900 120", "900 120 x", "900s 120s 300s"] {
            assert_eq!(parse_record(record), None, "{record}");
        }
    }

    #[test]
    fn previous_timeouts_are_restored() {
        let before = kernel::Timeouts {
            tcp: 900,
            tcp_fin: 120,
            udp: 300,
        };
        let unset = Timeouts::default();
        assert_eq!(SetTimeouts::plan(unset, before, None), None);

        let desired = Timeouts { udp: 60, ..unset };
        let changed = kernel::Timeouts { udp: 60, ..before };
        let set = SetTimeouts::plan(desired, before, None).unwrap();
        assert_eq!(set.to, changed);
        assert_eq!(set.previous, Some(before));
        assert_eq!(
            SetTimeouts::plan(desired, changed, Some(before)),
            None,
            "already applied"
        );

        let other = Timeouts { tcp: 60, ..unset };
        let set = SetTimeouts::plan(other, changed, Some(before)).unwrap();
        assert_eq!(
            set.to,
            kernel::Timeouts { tcp: 60, ..before },
            "the UDP timeout is restored"
        );

        let set = SetTimeouts::plan(unset, changed, Some(before)).unwrap();
        assert_eq!(set.to, before);
        assert_eq!(set.previous, None);

        let restored = SetTimeouts::plan(unset, before, Some(before)).unwrap();
        assert_eq!(restored.previous, None, "the record is deleted");
    }
}
