use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Owner;

/// The rule or policy that dropped a packet on this host, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacle {
    /// Family of the table, as in `ip` or `inet`.
    pub family: String,
    pub table: String,
    pub chain: String,
    /// The rule as `nft` prints it, or the policy, as in `policy drop`.
    pub rule: String,
    pub owner: Owner,
    /// The command that allows such packets.
    pub remedy: String,
    /// How to persist the change across reboots; `None` if the command does that itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
}

impl Obstacle {
    /// What drops the packets, without the remedy.
    pub fn summary(&self) -> String {
        let dropped = format!(
            "dropped by {} {} {}: {}",
            self.family, self.table, self.chain, self.rule
        );
        if self.owner == Owner::Unknown {
            dropped
        } else {
            format!("{dropped} ({})", self.owner)
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; remedy: {}", self.summary(), self.remedy)?;
        match &self.keep {
            Some(place) => write!(f, " (to keep it: {place})"),
            None => Ok(()),
        }
    }
}
