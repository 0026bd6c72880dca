//! Refuses a second host with the name of a running node, such as a clone of its machine.
//!
//! A running node renews its Lease every two seconds, and identifies its host there. A host that joins again
//! under its own name is admitted at once. For any other host the Lease is watched for a while: if it is
//! renewed, the name is in use. This does not depend on the clocks of nodes, and admits the replacement of a
//! node.

use std::time::Duration;

use serde_json::Value;
use svcnet_api::registry::by_resource;
use svcnet_api::wellknown::{ANNOTATION_HOST, NAMESPACE_NODE_LEASE};
use svcnet_api::{ApiError, Reason};
use svcnet_runtime::{HostId, NameTaken};
use tokio::time::Instant;

use crate::object;
use crate::registry::Registry;

/// How long the Lease is watched: more than two renewals, but less than the agents' timeout of ten seconds.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

struct Renewal {
    host: Option<HostId>,
    time: Value,
}

impl Renewal {
    fn latest(registry: &Registry, node: &str) -> Option<Self> {
        let leases = by_resource("coordination.k8s.io", "v1", "leases")?;
        let entry = registry.get(leases, NAMESPACE_NODE_LEASE, node)?;
        let lease = object::parse(&entry).ok()?;

        let host = lease["metadata"]["annotations"][ANNOTATION_HOST].as_str();
        Some(Self {
            host: host.and_then(|host| host.parse().ok()),
            time: lease["spec"]["renewTime"].clone(),
        })
    }
}

/// Fails if a host other than the joining one is running as this node.
pub(super) async fn check_name_unused(
    registry: &Registry,
    node: &str,
    joining: Option<&HostId>,
) -> Result<(), ApiError> {
    let Some(first) = Renewal::latest(registry, node) else {
        return Ok(());
    };
    if let Some(host) = &first.host
        && let Some(joining) = joining
        && host.is_same_host(joining)
    {
        return Ok(());
    }

    let deadline = Instant::now() + OBSERVATION_PERIOD;
    while Instant::now() < deadline {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(latest) = Renewal::latest(registry, node) else {
            return Ok(());
        };
        if latest.time != first.time {
            tracing::warn!(node, "refused a second host with the name of a running node");
            let taken = NameTaken::new(node, latest.host.as_ref());
            return Err(ApiError::new(Reason::Conflict, taken.to_string()));
        }
    }
    Ok(())
}
