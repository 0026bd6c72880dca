//! Types that only hold valid values.

mod cidr;
mod cron;
mod destination;
mod duration;
mod family;
pub mod legacy;
mod link;
mod node_ips;
mod object_key;
pub mod pod;
mod pod_requests;
mod pod_resize;
mod pod_scheduling;
mod port;
mod protocol;
mod quantity;

pub use cidr::{CidrList, PodCidr, ServiceCidr, nth_host};
pub use cron::{CronError, CronSchedule};
pub use destination::is_remote_unicast;
pub use duration::{GoDuration, GoDurationError};
pub use family::Family;
pub use link::{IfName, MacAddr, Vni};
pub use node_ips::NodeIps;
pub use object_key::ObjectKey;
pub use pod::Pod;
pub use pod_requests::{PodWithRequests, ResourceAmounts, is_pod_level};
pub use pod_resize::ResizeStatus;
pub use pod_scheduling::{InlineDisk, SchedulingFields};
pub use port::{NodePort, NodePortRange};
pub use protocol::Protocol;
pub use quantity::{QuantityError, QuantityParts, Total, Usage, canonical_quantity, nano_quantity};

use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{value:?} is not {expected}")]
pub struct ParseError {
    pub value: String,
    /// The expected form, as in `a port range like 30000-32767`.
    pub expected: String,
}

impl ParseError {
    pub(crate) fn new(value: impl fmt::Display, expected: impl Into<String>) -> Self {
        Self {
            value: value.to_string(),
            expected: expected.into(),
        }
    }
}
