//! WireGuard's part of the overlay's `/status`, and its text in `svcnet status`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use svcnet_model::wireguard::PublicKey;
use svcnet_wireguard::Implementation;

/// Starts the last part of a [`PeerStatus::cause`] that refers to another node. Other releases parse it.
pub(crate) const SEE_STATUS_ON: &str = ": see svcnet status on ";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WireguardStatus {
    pub implementation: Implementation,
    pub port: u16,
    pub key: PublicKey,
    pub is_relay: bool,
    /// The source address at which a relay sees this node, if it is behind NAT.
    pub seen_as: Option<SocketAddr>,
    /// Whether the node has switched to another mode, and is waiting for its peers to follow.
    pub is_leaving: bool,
    /// The node that had this node's key too, until this one replaced it.
    pub cloned_from: Option<String>,
    pub peers: BTreeMap<String, PeerStatus>,
    pub vpn_clients: BTreeMap<String, ClientStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerStatus {
    pub path: Path,
    /// Whether the peer's agent or kubelet reaches the API server.
    pub is_alive: bool,
    pub handshake_seconds_ago: Option<u64>,
    /// The largest pod packet that the path carries.
    pub mtu: Option<u32>,
    /// Packet loss over the last 64 probes.
    pub loss_percent: Option<u32>,
    pub round_trip_microseconds: Option<u32>,
    /// Why there is no path, no direct one, or no encrypted one.
    pub cause: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum Path {
    Direct {
        endpoint: Option<SocketAddr>,
    },
    Relayed {
        relay: String,
    },
    Unencrypted,
    /// The first probes are under way.
    Connecting,
    None,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientStatus {
    pub addresses: Vec<IpAddr>,
    pub endpoint: Option<SocketAddr>,
    pub handshake_seconds_ago: Option<u64>,
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct {
                endpoint: Some(endpoint),
            } => write!(f, "direct to {endpoint}"),
            Self::Direct { endpoint: None } => f.write_str("direct"),
            Self::Relayed { relay } => write!(f, "through {relay}"),
            Self::Unencrypted => f.write_str("NOT ENCRYPTED"),
            Self::Connecting => f.write_str("connecting"),
            Self::None => f.write_str("NO PATH"),
        }
    }
}

struct Age(u64);

impl fmt::Display for Age {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            seconds @ ..180 => write!(f, "{seconds}s ago"),
            seconds @ ..10_800 => write!(f, "{}m ago", seconds / 60),
            seconds => write!(f, "{}h ago", seconds / 3600),
        }
    }
}

/// Formats the status without the cause, as in `through n1, handshake 12s ago, mtu 1360, loss 0%, round trip
/// 0.4 ms`.
impl fmt::Display for PeerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)?;

        if let Some(seconds) = self.handshake_seconds_ago {
            write!(f, ", handshake {}", Age(seconds))?;
        }
        if let Some(mtu) = self.mtu {
            write!(f, ", mtu {mtu}")?;
        }
        if let Some(percent) = self.loss_percent {
            write!(f, ", loss {percent}%")?;
        }
        if let Some(microseconds) = self.round_trip_microseconds {
            write!(f, ", round trip {:.1} ms", f64::from(microseconds) / 1000.0)?;
        }

        Ok(())
    }
}

impl PeerStatus {
    /// The cause, without its reference to the status of another node.
    pub fn cause_without_reference(&self) -> Option<&str> {
        let text = self.cause.as_deref()?;
        Some(text.split_once(SEE_STATUS_ON).map_or(text, |(cause, _)| cause))
    }

    /// Whether the node is up but unreachable.
    pub fn is_broken(&self) -> bool {
        self.path == Path::None && self.is_alive
    }
}

impl WireguardStatus {
    /// A one-line summary, such as `in the kernel, UDP port 51820, relay for other nodes`.
    pub fn summary(&self) -> String {
        let place = match self.implementation {
            Implementation::Kernel => "in the kernel",
            Implementation::Userspace => "userspace (no kernel module)",
        };

        let mut parts = vec![place.to_string(), format!("UDP port {}", self.port)];
        if self.is_relay {
            parts.push("relay for other nodes".to_string());
        }
        if let Some(seen) = self.seen_as {
            parts.push(format!("behind NAT, seen as {seen}"));
        }
        if self.is_leaving {
            parts.push("kept until no node sends to this node over it".to_string());
        }
        parts.join(", ")
    }
}

/// One line for the node, and one for each peer and VPN client.
impl fmt::Display for WireguardStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "WireGuard: {}", self.summary())?;
        if let Some(original) = &self.cloned_from {
            writeln!(
                f,
                "  this node had the key of {original}, as after cloning a disk, and has generated a new one"
            )?;
        }

        for (name, peer) in &self.peers {
            write!(f, "  {name}: {peer}")?;
            match &peer.cause {
                Some(cause) => writeln!(f, "; {cause}")?,
                None => writeln!(f)?,
            }
        }

        for (name, client) in &self.vpn_clients {
            match (client.handshake_seconds_ago, client.endpoint) {
                (Some(seconds), Some(from)) => {
                    writeln!(f, "  VPN client {name}: from {from}, handshake {}", Age(seconds))?
                }
                _ => writeln!(f, "  VPN client {name}: has not connected")?,
            }
        }

        Ok(())
    }
}
