//! Clocks that are wrong or disagree, and the expiry of the cluster's CA.

use std::cmp::Reverse;

use jiff::Timestamp;
use svcnet_model::wellknown::ROLE_SERVER;
use svcnet_why::Cluster;

use crate::catalogue::FindingId as Id;
use crate::count;
use crate::finding::{Finding, ObjectRef};
use crate::host_health::{HostHealth, Hosts};
use crate::node_roles::has_role;

/// 2026-01-01. This program was written later.
const PLAUSIBLE_TIME_MIN: Timestamp = Timestamp::constant(1_767_225_600, 0);
/// This exceeds the timeout of a query, so that a slow response does not look like a skew.
const SKEW_SECONDS_MAX: u64 = 30;
const DAY_SECONDS: u64 = 24 * 60 * 60;
const CA_WARNING_SECONDS: u64 = 180 * DAY_SECONDS;

pub(super) fn check(hosts: &Hosts<'_>, cluster: &Cluster) -> Vec<Finding> {
    let (wrong, plausible): (Hosts<'_>, Hosts<'_>) = hosts
        .iter()
        .map(|(node, host)| (*node, *host))
        .partition(|(_, host)| host.time < PLAUSIBLE_TIME_MIN);

    let mut found = Vec::new();
    for (node, host) in wrong {
        let cause = format!("its clock says {}, which is in the past", date(host.time));
        found.push(Finding::of_node(Id::ClockWrong, node, cause).remedy(Id::ClockWrong.remedy()));
    }

    // The clock with which most others agree counts as right, and among equals that of a server.
    let reference = plausible.iter().min_by_key(|(node, host)| {
        let agreeing = plausible.values().filter(|other| skew(host, other).is_none());
        let is_server = cluster.node(node).is_some_and(|node| has_role(node, ROLE_SERVER))
            || host.installation.as_ref().is_some_and(|host| host.is_server);
        Reverse((agreeing.count(), is_server))
    });
    let Some((reference_node, reference)) = reference else {
        return found;
    };

    for (node, host) in &plausible {
        if let Some(seconds) = skew(host, reference) {
            let direction = if seconds > 0 { "ahead of" } else { "behind" };
            let amount = duration_text(seconds.unsigned_abs());
            let cause = format!("its clock is about {amount} {direction} that of {reference_node}");
            found.push(Finding::of_node(Id::ClockSkew, node, cause).remedy(Id::ClockSkew.remedy()));
        }
    }

    found.extend(ca_finding(reference_node, reference));
    found
}

/// The seconds by which a clock is ahead of another one, if they disagree.
fn skew(host: &HostHealth, other: &HostHealth) -> Option<i64> {
    let offset = |host: &HostHealth| host.time.duration_since(host.received_at).as_secs();
    let seconds = offset(host) - offset(other);
    (seconds.unsigned_abs() > SKEW_SECONDS_MAX).then_some(seconds)
}

fn ca_finding(node: &str, host: &HostHealth) -> Option<Finding> {
    let expiry = host.ca_expiry?;
    let (id, verb) = match u64::try_from(expiry.duration_since(host.time).as_secs()) {
        Err(_) => (Id::CaExpired, "expired"),
        Ok(..CA_WARNING_SECONDS) => (Id::CaExpiring, "expires"),
        Ok(_) => return None,
    };

    let cause = format!(
        "the cluster's CA {verb} on {}, and the clock of {node} says {}",
        date(expiry),
        date(host.time)
    );
    Some(Finding::new(id, ObjectRef::cluster(), cause).remedy(id.remedy()))
}

fn date(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}

fn duration_text(seconds: u64) -> String {
    let (unit_seconds, unit) = [(DAY_SECONDS, "day"), (60 * 60, "hour")]
        .into_iter()
        .find(|(unit_seconds, _)| seconds >= unit_seconds * 3 / 2)
        .unwrap_or((60, "minute"));
    let rounded = (seconds + unit_seconds / 2) / unit_seconds;
    count(usize::try_from(rounded).unwrap_or(usize::MAX), unit)
}
