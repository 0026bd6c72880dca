//! Selects the kernel's scheduler for a frontend.

use std::collections::BTreeSet;

use svcnet_netlink::ipvs::Flags;

use crate::model::Endpoint;
use crate::scheduler::Scheduler;

/// Names of schedulers that the kernel lacks.
pub(crate) type MissingSchedulers = BTreeSet<&'static str>;

/// The requested scheduler if the kernel has it, otherwise round-robin, weighted if weights differ. IPVS has
/// no `random`.
pub(crate) fn nearest<'a>(
    requested: Scheduler,
    endpoints: impl IntoIterator<Item = &'a Endpoint>,
    missing: &MissingSchedulers,
) -> Scheduler {
    if requested != Scheduler::Random && !missing.contains(requested.name()) {
        return requested;
    }

    let mut weights = endpoints.into_iter().map(|endpoint| endpoint.weight);
    let first = weights.next();
    if weights.all(|weight| Some(weight) == first) {
        Scheduler::Rr
    } else {
        Scheduler::Wrr
    }
}

/// Flags that make source-hashing schedulers skip draining endpoints. Otherwise, new clients hashed to them
/// would get no response.
pub(crate) fn flags(scheduler: Scheduler) -> Flags {
    match scheduler {
        Scheduler::Sh | Scheduler::Mh => Flags::SCHED_1,
        _ => Flags::default(),
    }
}

/// Whether endpoints can drain. `dh` would still send new connections to an endpoint of weight zero, where
/// they are dropped, and has no flag to prevent that.
pub(crate) fn can_drain(scheduler: Scheduler) -> bool {
    scheduler != Scheduler::Dh
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(weights: &[u16]) -> Vec<Endpoint> {
        weights
            .iter()
            .map(|&weight| Endpoint {
                at: "10.0.0.1:80".parse().unwrap(),
                local: false,
                weight,
            })
            .collect()
    }

    #[test]
    fn schedulers_that_ipvs_lacks_become_round_robin() {
        let none = MissingSchedulers::new();
        assert_eq!(
            nearest(Scheduler::Random, &endpoints(&[1, 1, 1]), &none),
            Scheduler::Rr
        );
        assert_eq!(
            nearest(Scheduler::Random, &endpoints(&[1, 1, 2]), &none),
            Scheduler::Wrr
        );
        assert_eq!(nearest(Scheduler::Random, &endpoints(&[]), &none), Scheduler::Rr);

        for scheduler in Scheduler::ALL.into_iter().filter(|s| *s != Scheduler::Random) {
            assert_eq!(nearest(scheduler, &endpoints(&[1, 2]), &none), scheduler);
        }

        let missing = MissingSchedulers::from([Scheduler::Lblc.name()]);
        assert_eq!(
            nearest(Scheduler::Lblc, &endpoints(&[2, 2]), &missing),
            Scheduler::Rr
        );
        assert_eq!(
            nearest(Scheduler::Lblc, &endpoints(&[2, 3]), &missing),
            Scheduler::Wrr
        );
        assert_eq!(
            nearest(Scheduler::Lblcr, &endpoints(&[2, 3]), &missing),
            Scheduler::Lblcr
        );
    }
}
