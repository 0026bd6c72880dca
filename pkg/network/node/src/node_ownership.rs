//! Decides which host owns a Node when several use its name.
//!
//! An annotation of the Lease identifies the host that renews it. A host acquires a Lease that is its own,
//! that has no such annotation, or that has expired. While another host renews the Lease, this one does not
//! run as the node. Host clocks differ, so only changes to the Lease count, not its timestamps.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use svcnet_model::wellknown::ANNOTATION_HOST;
use svcnet_runtime::HostId;
use tokio::time::Instant;

/// One foreign write between our renewals may come from kubectl. Two consecutive ones come from an older
/// agent, which does not set the host annotation.
const FOREIGN_WRITES_MAX: u32 = 2;

/// A Lease as stored on the server.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Renewal {
    pub(crate) host: Option<HostId>,
    pub(crate) time: Option<MicroTime>,
}

impl Renewal {
    pub(crate) fn of(lease: &Lease) -> Self {
        let annotations = lease.metadata.annotations.as_ref();
        Self {
            host: annotations.and_then(|all| all.get(ANNOTATION_HOST)?.parse().ok()),
            time: lease.spec.as_ref().and_then(|spec| spec.renew_time.clone()),
        }
    }

    /// The host in the Lease's annotation, unless that is `own`.
    fn other_host(&self, own: &HostId) -> Option<HostId> {
        self.host.clone().filter(|host| !host.is_same_host(own))
    }
}

/// The host that owns the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Owner {
    /// Another host has renewed the Lease, and may have stopped since.
    Unknown,
    ThisHost,
    /// Another host, with its identity if the Lease has the host annotation.
    Other(Option<HostId>),
}

#[derive(Debug)]
pub(crate) struct NodeOwnership {
    pub(crate) host: HostId,
    competitor: Option<CompetingHost>,
    foreign_writes: u32,
}

#[derive(Debug)]
struct CompetingHost {
    lease: Renewal,
    since: Instant,
    is_running: bool,
}

impl NodeOwnership {
    pub(crate) fn new(host: HostId) -> Self {
        Self {
            host,
            competitor: None,
            foreign_writes: 0,
        }
    }

    /// Records that no other writer changed the Lease between two of our renewals.
    pub(crate) fn record_renewal(&mut self) {
        self.foreign_writes = 0;
    }

    /// Records that the Lease has changed since our last renewal.
    pub(crate) fn record_foreign_write(&mut self) {
        self.foreign_writes += 1;
    }

    /// Determines the owner from a Lease that this host has not just renewed.
    pub(crate) fn owner(&mut self, lease: Renewal, now: Instant, lease_duration: Duration) -> Owner {
        match &mut self.competitor {
            None => {
                if lease.other_host(&self.host).is_none() && self.foreign_writes < FOREIGN_WRITES_MAX {
                    return Owner::ThisHost;
                }
                self.competitor = Some(CompetingHost {
                    lease,
                    since: now,
                    is_running: self.foreign_writes > 0,
                });
            }
            Some(competitor) if lease.time != competitor.lease.time => {
                *competitor = CompetingHost {
                    lease,
                    since: now,
                    is_running: true,
                };
            }
            Some(competitor) if now.duration_since(competitor.since) > lease_duration => {
                self.competitor = None;
                self.foreign_writes = 0;
                return Owner::ThisHost;
            }
            Some(_) => {}
        }

        match &self.competitor {
            Some(competitor) if competitor.is_running => {
                Owner::Other(competitor.lease.other_host(&self.host))
            }
            _ => Owner::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    const DURATION: Duration = Duration::from_secs(6);

    fn host(text: &str) -> HostId {
        text.parse().unwrap()
    }

    fn renewal(by: Option<&str>, second: i64) -> Renewal {
        Renewal {
            host: by.map(host),
            time: Some(MicroTime(Timestamp::from_second(second).unwrap())),
        }
    }

    #[test]
    fn a_lease_of_this_host_or_of_an_earlier_version_is_taken() {
        let now = Instant::now();
        let mut ownership = NodeOwnership::new(host("a m1 192.0.2.11"));

        assert_eq!(
            ownership.owner(renewal(Some("b m1 192.0.2.7"), 1), now, DURATION),
            Owner::ThisHost
        );
        assert_eq!(ownership.owner(renewal(None, 1), now, DURATION), Owner::ThisHost);
    }

    #[test]
    fn a_second_host_with_the_same_name_is_refused_while_the_first_one_runs() {
        let start = Instant::now();
        let other = "b m2 192.0.2.12";
        let mut ownership = NodeOwnership::new(host("a m1 192.0.2.11"));

        assert_eq!(
            ownership.owner(renewal(Some(other), 1), start, DURATION),
            Owner::Unknown
        );

        let other_host = Owner::Other(Some(host(other)));
        assert_eq!(
            ownership.owner(renewal(Some(other), 3), start + Duration::from_secs(2), DURATION),
            other_host
        );
        assert_eq!(
            ownership.owner(renewal(Some(other), 3), start + Duration::from_secs(4), DURATION),
            other_host
        );

        // The other host has stopped renewing.
        assert_eq!(
            ownership.owner(renewal(Some(other), 3), start + Duration::from_secs(9), DURATION),
            Owner::ThisHost
        );
    }

    #[test]
    fn a_replaced_host_is_waited_for_until_its_lease_expires() {
        let start = Instant::now();
        let mut ownership = NodeOwnership::new(host("a m1 -"));

        assert_eq!(
            ownership.owner(renewal(Some("b m2 -"), 1), start, DURATION),
            Owner::Unknown
        );

        let later = start + DURATION + Duration::from_secs(1);
        assert_eq!(
            ownership.owner(renewal(Some("b m2 -"), 1), later, DURATION),
            Owner::ThisHost
        );
    }

    #[test]
    fn an_agent_that_does_not_sign_is_noticed_by_its_writes() {
        let now = Instant::now();
        let mut ownership = NodeOwnership::new(host("a m1 -"));

        // An older agent keeps this host's annotation in the Lease. A single write may come from kubectl.
        ownership.record_foreign_write();
        assert_eq!(
            ownership.owner(renewal(Some("a m1 -"), 1), now, DURATION),
            Owner::ThisHost
        );

        ownership.record_foreign_write();
        assert_eq!(
            ownership.owner(renewal(Some("a m1 -"), 3), now, DURATION),
            Owner::Other(None)
        );
    }

    #[test]
    fn single_foreign_writes_do_no_harm() {
        let now = Instant::now();
        let mut ownership = NodeOwnership::new(host("a m1 -"));

        for _ in 0..5 {
            ownership.record_foreign_write();
            assert_eq!(
                ownership.owner(renewal(Some("a m1 -"), 1), now, DURATION),
                Owner::ThisHost
            );
            ownership.record_renewal();
        }
    }
}
