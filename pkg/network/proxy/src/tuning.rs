//! Settings of ipvs mode that affect the whole host, as in kube-proxy's configuration.

use serde::{Deserialize, Serialize};
use svcnet_model::types::GoDuration;
use svcnet_netlink::ipvs as kernel;

/// The kernel's limit in seconds: it counts jiffies in an `i32`, up to 1000 per second.
const SECONDS_MAX: u64 = (i32::MAX / 1000) as u64;

/// Idle connection timeouts in seconds; zero keeps the kernel's value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Timeouts {
    pub tcp: u32,
    /// The TCP timeout after a FIN.
    pub tcp_fin: u32,
    pub udp: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadTimeout {
    #[error("{0:?} is not a duration like 15m or 1h30m0s")]
    NoDuration(String),
    #[error("{0:?}: must be greater than or equal to 0")]
    Negative(String),
    #[error("{0:?}: must be at most {SECONDS_MAX} s")]
    TooLong(String),
}

impl Timeouts {
    /// Parses a duration in Go's format and truncates it to seconds, like kube-proxy.
    pub fn seconds(text: &str) -> Result<u32, BadTimeout> {
        let duration: GoDuration = text.parse().map_err(|_| BadTimeout::NoDuration(text.into()))?;
        let duration = duration
            .positive()
            .ok_or_else(|| BadTimeout::Negative(text.into()))?;

        match u32::try_from(duration.as_secs()) {
            Ok(seconds) if u64::from(seconds) <= SECONDS_MAX => Ok(seconds),
            _ => Err(BadTimeout::TooLong(text.into())),
        }
    }

    /// Replaces unset values with the kernel's.
    pub(crate) fn or(self, other: kernel::Timeouts) -> kernel::Timeouts {
        kernel::Timeouts {
            tcp: if self.tcp == 0 { other.tcp } else { self.tcp },
            tcp_fin: if self.tcp_fin == 0 {
                other.tcp_fin
            } else {
                self.tcp_fin
            },
            udp: if self.udp == 0 { other.udp } else { self.udp },
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tuning {
    /// Whether links answer ARP only for their own addresses.
    pub strict_arp: bool,
    pub timeouts: Timeouts,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_durations_as_kube_proxy_takes_them() {
        for (text, seconds) in [
            ("0s", 0),
            ("0", 0),
            ("900s", 900),
            ("15m0s", 900),
            ("1h1.5m", 3690),
            ("1500ms", 1),
            ("+1m", 60),
            ("-0s", 0),
        ] {
            assert_eq!(Timeouts::seconds(text), Ok(seconds), "{text}");
        }

        for text in ["", "15", "1x", "s", "1s2", "soon", "1.2.3s"] {
            assert_eq!(Timeouts::seconds(text), Err(BadTimeout::NoDuration(text.into())));
        }

        assert_eq!(
            Timeouts::seconds("-5s").unwrap_err().to_string(),
            "\"-5s\": must be greater than or equal to 0"
        );
        assert_eq!(
            Timeouts::seconds("10000h").unwrap_err(),
            BadTimeout::TooLong("10000h".into())
        );
    }
}
