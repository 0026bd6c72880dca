//! Decides what an installation does about etcd. It mirrors the decision of a starting server.

use svcnet_etcd::{DatastoreMode, Phase};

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
    pub(super) mode: DatastoreMode,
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
         delete the cluster and its volumes with `svcnet uninstall` first (`svcnet backup FILE --volumes` \
         saves them)"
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

    /// A member whose system was reinstalled does not join, but only a server may have its version of etcd.
    pub(super) fn needs_server(self, facts: Facts, has_programs: bool) -> bool {
        self.joins() || (facts.is_join_requested && !has_programs)
    }
}

/// `None` for a server without managed etcd.
pub(super) fn decide(facts: Facts) -> Result<Option<Goal>, Refusal> {
    let goal = match facts.phase {
        None => return decide_by_mode(facts),
        // A first join can be given up until it has a member. A server that rejoins has no other store.
        Some(Phase::Joining) if !facts.has_member && !facts.has_served => return decide_by_mode(facts),
        Some(_) if facts.mode == DatastoreMode::External => return Err(Refusal::External),
        Some(Phase::Joining) => Goal::Join,
        Some(Phase::Excluded) if facts.is_join_requested => Goal::Rejoin,
        Some(Phase::Excluded) if facts.starts => return Err(Refusal::Excluded),
        Some(_) => Goal::Run,
    };
    Ok(Some(goal))
}

fn decide_by_mode(facts: Facts) -> Result<Option<Goal>, Refusal> {
    match facts.mode {
        DatastoreMode::Found => Ok(Some(Goal::Found)),
        DatastoreMode::Join if facts.has_embedded_store => Err(Refusal::OwnCluster),
        DatastoreMode::Join => Ok(Some(Goal::Join)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(phase: Option<Phase>, mode: DatastoreMode) -> Facts {
        Facts {
            phase,
            mode,
            is_join_requested: false,
            has_member: false,
            has_embedded_store: false,
            has_served: phase.is_some(),
            starts: true,
        }
    }

    #[test]
    fn a_reinstalled_member_gets_its_programs_from_the_named_server() {
        let mut member = facts(Some(Phase::Member), DatastoreMode::Join);
        assert!(!Goal::Run.needs_server(member, false));

        member.is_join_requested = true;
        assert_eq!(decide(member), Ok(Some(Goal::Run)));
        assert!(Goal::Run.needs_server(member, false));
        assert!(!Goal::Run.needs_server(member, true));
    }

    #[test]
    fn a_new_server_follows_its_settings() {
        for (mode, expected) in [
            (DatastoreMode::Embedded, None),
            (DatastoreMode::External, None),
            (DatastoreMode::Found, Some(Goal::Found)),
            (DatastoreMode::Join, Some(Goal::Join)),
        ] {
            let mut facts = facts(None, mode);
            assert_eq!(decide(facts), Ok(expected));

            // After a failed join.
            facts.phase = Some(Phase::Joining);
            assert_eq!(decide(facts), Ok(expected));
        }
    }

    #[test]
    fn an_interrupted_join_keeps_a_member_that_may_vote() {
        for (mode, expected) in [
            (DatastoreMode::Embedded, Ok(Some(Goal::Join))),
            (DatastoreMode::Found, Ok(Some(Goal::Join))),
            (DatastoreMode::External, Err(Refusal::External)),
        ] {
            let mut facts = facts(Some(Phase::Joining), mode);
            facts.has_member = true;
            facts.has_served = false;

            assert_eq!(decide(facts), expected, "{mode:?}");
        }
    }

    #[test]
    fn a_single_server_is_converted_but_joins_no_other() {
        let mut facts = facts(None, DatastoreMode::Found);
        facts.has_embedded_store = true;
        assert_eq!(decide(facts), Ok(Some(Goal::Found)));

        facts.mode = DatastoreMode::Join;
        assert_eq!(decide(facts), Err(Refusal::OwnCluster));
    }

    #[test]
    fn a_member_keeps_its_etcd_whatever_the_settings_say() {
        for mode in [DatastoreMode::Embedded, DatastoreMode::Found, DatastoreMode::Join] {
            assert_eq!(decide(facts(Some(Phase::Member), mode)), Ok(Some(Goal::Run)));
            assert_eq!(decide(facts(Some(Phase::Restored), mode)), Ok(Some(Goal::Run)));
            assert_eq!(decide(facts(Some(Phase::Joining), mode)), Ok(Some(Goal::Join)));
        }
        assert_eq!(
            decide(facts(Some(Phase::Member), DatastoreMode::External)),
            Err(Refusal::External)
        );
    }

    #[test]
    fn an_excluded_server_rejoins_only_on_request() {
        let mut facts = facts(Some(Phase::Excluded), DatastoreMode::Join);
        assert_eq!(decide(facts), Err(Refusal::Excluded));

        facts.starts = false;
        assert_eq!(decide(facts), Ok(Some(Goal::Run)));

        facts.is_join_requested = true;
        assert_eq!(decide(facts), Ok(Some(Goal::Rejoin)));
    }
}
