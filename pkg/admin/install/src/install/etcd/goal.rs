//! Decides what an installation does about etcd. It mirrors the decision of a starting server.

use svcnet_etcd::{Phase, Wish};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::install) enum Goal {
    /// Creates a cluster, with the objects of the embedded store if there is one.
    Found,
    Join,
    /// Moves the data of an excluded member aside, and joins.
    Rejoin,
    /// Keeps what the data directory says.
    Run,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) phase: Option<Phase>,
    pub(super) wish: Wish,
    /// Whether this command names a server. The settings may still have that of an earlier join.
    pub(super) is_join_requested: bool,
    /// Whether etcd has assigned a member to this host, which the quorum may need.
    pub(super) has_member: bool,
    pub(super) has_embedded_store: bool,
    /// Whether an API server has run in the data directory.
    pub(super) has_served: bool,
    pub(super) starts: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error(
        "this server has a cluster of its own, so it cannot join another (--server): remove that setting, or \
         delete the cluster with `svcnet uninstall` first"
    )]
    OwnCluster,
    #[error(
        "this server is excluded from etcd, so it does not start. To let it rejoin, paste here the line that \
         `svcnet token create --role server` prints on another server, or run `svcnet etcd rejoin`"
    )]
    Excluded,
    #[error("this server uses a managed etcd, so it cannot use --datastore-endpoint")]
    External,
}

impl Goal {
    pub(in crate::install) fn joins(self) -> bool {
        matches!(self, Self::Join | Self::Rejoin)
    }
}

/// `None` for a server without managed etcd.
pub(super) fn decide(facts: Facts) -> Result<Option<Goal>, Refusal> {
    let goal = match facts.phase {
        None => return follow_wish(facts),
        // A first join can be given up until it has a member. A server that rejoins has no other store.
        Some(Phase::Joining) if !facts.has_member && !facts.has_served => return follow_wish(facts),
        Some(_) if facts.wish == Wish::External => return Err(Refusal::External),
        Some(Phase::Joining) => Goal::Join,
        Some(Phase::Excluded) if facts.is_join_requested => Goal::Rejoin,
        Some(Phase::Excluded) if facts.starts => return Err(Refusal::Excluded),
        Some(_) => Goal::Run,
    };
    Ok(Some(goal))
}

fn follow_wish(facts: Facts) -> Result<Option<Goal>, Refusal> {
    match facts.wish {
        Wish::Found => Ok(Some(Goal::Found)),
        Wish::Join if facts.has_embedded_store => Err(Refusal::OwnCluster),
        Wish::Join => Ok(Some(Goal::Join)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(phase: Option<Phase>, wish: Wish) -> Facts {
        Facts {
            phase,
            wish,
            is_join_requested: false,
            has_member: false,
            has_embedded_store: false,
            has_served: phase.is_some(),
            starts: true,
        }
    }

    #[test]
    fn a_new_server_follows_its_settings() {
        for (wish, expected) in [
            (Wish::Embedded, None),
            (Wish::External, None),
            (Wish::Found, Some(Goal::Found)),
            (Wish::Join, Some(Goal::Join)),
        ] {
            let mut facts = facts(None, wish);
            assert_eq!(decide(facts), Ok(expected));

            // After a failed join.
            facts.phase = Some(Phase::Joining);
            assert_eq!(decide(facts), Ok(expected));
        }
    }

    #[test]
    fn an_interrupted_join_keeps_a_member_that_may_vote() {
        for (wish, expected) in [
            (Wish::Embedded, Ok(Some(Goal::Join))),
            (Wish::Found, Ok(Some(Goal::Join))),
            (Wish::External, Err(Refusal::External)),
        ] {
            let mut facts = facts(Some(Phase::Joining), wish);
            facts.has_member = true;
            facts.has_served = false;

            assert_eq!(decide(facts), expected, "{wish:?}");
        }
    }

    #[test]
    fn a_single_server_is_converted_but_joins_no_other() {
        let mut facts = facts(None, Wish::Found);
        facts.has_embedded_store = true;
        assert_eq!(decide(facts), Ok(Some(Goal::Found)));

        facts.wish = Wish::Join;
        assert_eq!(decide(facts), Err(Refusal::OwnCluster));
    }

    #[test]
    fn a_member_keeps_its_etcd_whatever_the_settings_say() {
        for wish in [Wish::Embedded, Wish::Found, Wish::Join] {
            assert_eq!(decide(facts(Some(Phase::Member), wish)), Ok(Some(Goal::Run)));
            assert_eq!(decide(facts(Some(Phase::Restored), wish)), Ok(Some(Goal::Run)));
            assert_eq!(decide(facts(Some(Phase::Joining), wish)), Ok(Some(Goal::Join)));
        }
        assert_eq!(
            decide(facts(Some(Phase::Member), Wish::External)),
            Err(Refusal::External)
        );
    }

    #[test]
    fn an_excluded_server_rejoins_only_on_request() {
        let mut facts = facts(Some(Phase::Excluded), Wish::Join);
        assert_eq!(decide(facts), Err(Refusal::Excluded));

        facts.starts = false;
        assert_eq!(decide(facts), Ok(Some(Goal::Run)));

        facts.is_join_requested = true;
        assert_eq!(decide(facts), Ok(Some(Goal::Rejoin)));
    }
}
