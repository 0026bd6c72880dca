//! Decides what a server does with its data directory when it starts.

use crate::config::DatastoreMode;
use crate::directory::EmbeddedStore;
use crate::peers::ca_hash;
use crate::record::{Phase, Record};

/// The data directory, after a committed cluster has been moved into place.
#[derive(Debug, Clone)]
pub(crate) struct Files {
    pub(crate) record: Option<Record>,
    /// Whether etcd has data.
    pub(crate) has_data: bool,
    pub(crate) store: EmbeddedStore,
    pub(crate) has_served: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Start {
    /// Discards any uncommitted attempt, and uses the embedded store or an external etcd.
    Unmanaged,
    Found(Source),
    Join,
    /// Asks the cluster whether an interrupted join has made this host a voter.
    ResumeJoin,
    Serve,
}

/// The source of a new cluster's objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Nothing,
    EmbeddedStore,
    Backup,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "this server uses a managed etcd, so it cannot use --datastore-endpoint: remove that setting. To \
         move the cluster, take a snapshot, move DATA-DIR/etcd away, and restore the snapshot there"
    )]
    External,
    #[error(
        "this server is excluded from etcd, because {0}. Its data is unchanged. To join again, run `svcnet \
         etcd rejoin` and start it"
    )]
    Excluded(String),
    #[error(
        "this server is a member of etcd, but DATA-DIR/etcd/data is missing; is its disk mounted? If the \
         data is lost, run `svcnet etcd remove {0}` on another server and `svcnet etcd rejoin` here. Without \
         another server, run `svcnet etcd reset --snapshot FILE`"
    )]
    DataVanished(String),
    #[error(
        "this server was restored from a backup of a cluster with several servers. If they are lost, `svcnet \
         etcd reset` makes the backup the new cluster. If they still run, run `svcnet etcd remove {0}` on \
         one of them and `svcnet etcd rejoin` here"
    )]
    Restored(String),
    #[error(
        "this server has run before, and has neither an embedded store nor DATA-DIR/etcd; is its disk \
         mounted? Join the other servers with --server, or create a cluster with `svcnet etcd reset \
         --snapshot FILE`"
    )]
    NoStore,
    #[error(
        "this server has a cluster of its own in DATA-DIR/store, so it cannot join another (--server): \
         remove that setting, or delete the server's data first"
    )]
    OwnCluster,
}

pub(crate) fn decide(files: &Files, mode: DatastoreMode) -> Result<Start, Refusal> {
    let Some(record) = &files.record else {
        return decide_by_mode(files, mode);
    };

    let name = record.identity.name.clone();
    let start = match record.phase {
        Phase::Member if files.has_data => Ok(Start::Serve),
        Phase::Member => Err(Refusal::DataVanished(name)),
        Phase::Excluded => Err(Refusal::Excluded(record.exclusion.clone())),
        Phase::Restored if record.others().next().is_none() => Ok(Start::Found(Source::Backup)),
        Phase::Restored => Err(Refusal::Restored(name)),
        // A learner is promoted only after it has data.
        Phase::Joining if record.member_id.is_some() && files.has_data => Ok(Start::ResumeJoin),
        Phase::Joining if !record.rejoin_at.is_empty() => Ok(Start::Join),
        Phase::Joining | Phase::Founding => return decide_by_mode(files, mode),
    };

    if mode == DatastoreMode::External {
        return Err(Refusal::External);
    }
    start
}

fn decide_by_mode(files: &Files, mode: DatastoreMode) -> Result<Start, Refusal> {
    match (mode, files.store) {
        (DatastoreMode::Embedded | DatastoreMode::Found, EmbeddedStore::Retired) => Err(Refusal::NoStore),
        (DatastoreMode::Embedded | DatastoreMode::External, _) => Ok(Start::Unmanaged),
        (DatastoreMode::Found, EmbeddedStore::Present) => Ok(Start::Found(Source::EmbeddedStore)),
        (DatastoreMode::Found, EmbeddedStore::Absent) if files.has_served => Err(Refusal::NoStore),
        (DatastoreMode::Found, EmbeddedStore::Absent) => Ok(Start::Found(Source::Nothing)),
        (DatastoreMode::Join, EmbeddedStore::Present) => Err(Refusal::OwnCluster),
        (DatastoreMode::Join, EmbeddedStore::Absent | EmbeddedStore::Retired) => Ok(Start::Join),
    }
}

/// Whether two tokens pin different CAs. A plain password pins none.
pub(crate) fn pin_different_cas(own: &str, given: &str) -> bool {
    match (ca_hash(own), ca_hash(given)) {
        (Some(own), Some(given)) => own != given,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::test_record;

    const MANAGED_MODES: [DatastoreMode; 3] =
        [DatastoreMode::Embedded, DatastoreMode::Found, DatastoreMode::Join];

    fn files(record: Option<Record>, has_data: bool, store: EmbeddedStore) -> Files {
        Files {
            record,
            has_data,
            store,
            has_served: store != EmbeddedStore::Absent,
        }
    }

    fn in_phase(phase: Phase, members: u8, has_data: bool) -> Files {
        files(Some(test_record(phase, members)), has_data, EmbeddedStore::Absent)
    }

    #[test]
    fn a_new_host_follows_its_settings_even_after_an_interrupted_founding() {
        for record in [None, Some(test_record(Phase::Founding, 0))] {
            let files = files(record, false, EmbeddedStore::Absent);
            assert_eq!(decide(&files, DatastoreMode::Embedded), Ok(Start::Unmanaged));
            assert_eq!(decide(&files, DatastoreMode::External), Ok(Start::Unmanaged));
            assert_eq!(
                decide(&files, DatastoreMode::Found),
                Ok(Start::Found(Source::Nothing))
            );
            assert_eq!(decide(&files, DatastoreMode::Join), Ok(Start::Join));
        }
    }

    #[test]
    fn the_embedded_store_is_in_use_until_a_conversion_commits() {
        for record in [None, Some(test_record(Phase::Founding, 0))] {
            let files = files(record, false, EmbeddedStore::Present);
            assert_eq!(decide(&files, DatastoreMode::Embedded), Ok(Start::Unmanaged));
            assert_eq!(
                decide(&files, DatastoreMode::Found),
                Ok(Start::Found(Source::EmbeddedStore))
            );
            assert_eq!(decide(&files, DatastoreMode::Join), Err(Refusal::OwnCluster));
        }
    }

    /// An interrupted reset leaves the record of a member, too.
    #[test]
    fn a_member_never_founds_or_joins_again() {
        for store in [
            EmbeddedStore::Absent,
            EmbeddedStore::Present,
            EmbeddedStore::Retired,
        ] {
            let intact = files(Some(test_record(Phase::Member, 3)), true, store);
            let vanished = files(Some(test_record(Phase::Member, 1)), false, store);
            for mode in MANAGED_MODES {
                assert_eq!(decide(&intact, mode), Ok(Start::Serve));
                assert_eq!(
                    decide(&vanished, mode),
                    Err(Refusal::DataVanished("s1".to_string()))
                );
            }
            assert_eq!(decide(&intact, DatastoreMode::External), Err(Refusal::External));
        }
    }

    #[test]
    fn only_a_token_with_another_ca_is_of_another_cluster() {
        let own = format!("K10{}::peer:secret", "a".repeat(64));
        let same = format!("K10{}::server:other", "a".repeat(64));
        let foreign = format!("K10{}::server:secret", "b".repeat(64));

        assert!(pin_different_cas(&own, &foreign));
        assert!(!pin_different_cas(&own, &same));
        assert!(!pin_different_cas(&own, "password"));
    }

    #[test]
    fn a_server_that_has_lost_its_store_founds_no_empty_cluster() {
        let converted = files(None, false, EmbeddedStore::Retired);
        assert_eq!(decide(&converted, DatastoreMode::Embedded), Err(Refusal::NoStore));
        assert_eq!(decide(&converted, DatastoreMode::Found), Err(Refusal::NoStore));
        assert_eq!(decide(&converted, DatastoreMode::Join), Ok(Start::Join));

        let mut founded = files(None, false, EmbeddedStore::Absent);
        founded.has_served = true;
        assert_eq!(decide(&founded, DatastoreMode::Found), Err(Refusal::NoStore));
    }

    #[test]
    fn a_joiner_that_may_be_a_voter_resumes_whatever_its_settings_say() {
        for mode in MANAGED_MODES {
            assert_eq!(
                decide(&in_phase(Phase::Joining, 2, true), mode),
                Ok(Start::ResumeJoin)
            );
        }
    }

    #[test]
    fn a_joiner_without_an_id_or_without_data_starts_over() {
        let not_started = in_phase(Phase::Joining, 2, false);
        let mut not_added = test_record(Phase::Joining, 2);
        not_added.member_id = None;

        for files in [not_started, files(Some(not_added), true, EmbeddedStore::Absent)] {
            assert_eq!(decide(&files, DatastoreMode::Join), Ok(Start::Join));
            assert_eq!(decide(&files, DatastoreMode::Embedded), Ok(Start::Unmanaged));
        }
    }

    #[test]
    fn an_excluded_server_joins_only_after_rejoin() {
        let mut record = test_record(Phase::Excluded, 3);
        record.exclusion = "of a test".to_string();
        record.rejoin_at = vec!["https://10.0.0.2:6443".to_string()];
        for mode in MANAGED_MODES {
            // An interrupted `rejoin` has moved the data already.
            for has_data in [true, false] {
                let excluded = files(Some(record.clone()), has_data, EmbeddedStore::Retired);
                assert_eq!(
                    decide(&excluded, mode),
                    Err(Refusal::Excluded("of a test".to_string()))
                );
            }
        }

        record.phase = Phase::Joining;
        record.member_id = None;
        let rejoining = files(Some(record), false, EmbeddedStore::Retired);
        for mode in MANAGED_MODES {
            assert_eq!(decide(&rejoining, mode), Ok(Start::Join));
        }
    }

    #[test]
    fn a_backup_founds_a_cluster_by_itself_only_if_it_had_no_other_server() {
        for mode in MANAGED_MODES {
            assert_eq!(
                decide(&in_phase(Phase::Restored, 1, false), mode),
                Ok(Start::Found(Source::Backup))
            );
            assert_eq!(
                decide(&in_phase(Phase::Restored, 3, false), mode),
                Err(Refusal::Restored("s1".to_string()))
            );
        }
    }
}
