//! Requests and responses of the Container Network Interface (<https://www.cni.dev/docs/spec/>, versions
//! 0.3.1 to 1.1.0).

mod args;
mod config;
mod error;
mod invocation;
mod result;
mod runtime;

pub(crate) use config::PluginConf;
pub use config::{NetConf, RangeConf};
pub use error::{CniError, Context, code};
pub use invocation::{Attachment, Command, Invocation, PodRef, Request};
pub use result::{AddResult, Dns, Interface, IpConfig, Route};
pub use runtime::{ANNOTATION_LABELS, Bandwidth, CAPABILITIES, HostIp, PortMapping, Rate, RuntimeConfig};

use std::fmt;
use std::str::FromStr;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    V0_3_1,
    /// Adds CHECK and `prevResult`.
    V0_4_0,
    /// Reports addresses without their family.
    V1_0_0,
    /// Adds GC and STATUS.
    V1_1_0,
}

impl Version {
    /// The supported versions, oldest first.
    pub const ALL: [Self; 4] = [Self::V0_3_1, Self::V0_4_0, Self::V1_0_0, Self::V1_1_0];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::V0_3_1 => "0.3.1",
            Self::V0_4_0 => "0.4.0",
            Self::V1_0_0 => "1.0.0",
            Self::V1_1_0 => "1.1.0",
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Version {
    type Err = CniError;

    fn from_str(text: &str) -> Result<Self, CniError> {
        Self::ALL
            .into_iter()
            .find(|v| v.as_str() == text)
            .ok_or_else(|| CniError {
                code: code::VERSION,
                msg: "incompatible CNI versions".to_string(),
                details: format!(
                    "config is {text:?}, plugin supports {:?}",
                    Self::ALL.map(Self::as_str)
                ),
            })
    }
}
