//! The value types of `svcnet-model`, time zones, and the properties of objects that several modules read.

mod container;
mod service_type;
mod time_zone;

pub(crate) use container::is_sidecar;
pub(crate) use service_type::ServiceType;
pub use svcnet_model::types::{
    CidrList, CronError, CronSchedule, Family, GoDuration, GoDurationError, IfName, MacAddr, NodeIps,
    NodePort, NodePortRange, ObjectKey, ParseError, Pod, PodCidr, PodWithRequests, Protocol, QuantityError,
    ResourceAmounts, ServiceCidr, Total, Usage, Vni, canonical_quantity, is_remote_unicast, legacy, nth_host,
    pod,
};
pub(crate) use svcnet_model::types::{ResizeStatus, is_pod_level, nano_quantity};
pub use time_zone::time_zone;
