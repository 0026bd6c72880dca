//! Access to etcd for commands on a server's host, without the API.

use std::path::Path;

use anyhow::bail;
use svcnet_store::EtcdConfig;

use crate::cluster::Cluster;
use crate::directory::Directory;
use crate::fsync::Samples;
use crate::record::Phase;
use crate::report::Report;
use crate::{crash, tls};

/// Queries the members, which takes a few seconds if some do not respond. `None` without managed etcd. The
/// latency of the disks covers the time since each member's start.
pub async fn inspect(data_dir: &Path) -> anyhow::Result<Option<Report>> {
    let directory = Directory::new(data_dir);
    let Some(record) = directory.record()? else {
        return Ok(None);
    };

    match record.phase {
        Phase::Member => {}
        Phase::Joining if record.member_id.is_some() => {}
        Phase::Joining | Phase::Founding | Phase::Restored => return Ok(None),
        Phase::Excluded => {
            return Ok(Some(Report {
                reporter: record.identity.name,
                generation: record.generation,
                exclusion: Some(record.exclusion),
                ..Report::default()
            }));
        }
    }

    let cluster = Cluster::new(&directory, &record);
    let view = cluster.observe(&record).await;
    let mut fsyncs = Samples::default();
    fsyncs.add(cluster.sample_fsyncs(&record, &view).await);
    let crash = crash::observe(&directory, &record, &view);
    Ok(Some(view.report(&record, &fsyncs).with_own_crash(crash)))
}

/// The report of a restored server that cannot start until it is reset or rejoins; `None` for any other. Such
/// a server has no member to [`inspect`].
pub fn inspect_restored(data_dir: &Path) -> Option<Report> {
    let record = Directory::new(data_dir).record().ok()??;
    if record.phase != Phase::Restored || record.others().next().is_none() {
        return None;
    }

    Some(Report {
        reporter: record.identity.name,
        generation: record.generation,
        is_restored: true,
        ..Report::default()
    })
}

/// The configuration for the store of a member's host. `None` without managed etcd, and an error if that has
/// no quorum.
pub async fn datastore(data_dir: &Path) -> anyhow::Result<Option<EtcdConfig>> {
    let directory = Directory::new(data_dir);
    let Some(record) = directory.record()? else {
        return Ok(None);
    };

    match record.phase {
        Phase::Member => {}
        Phase::Founding => return Ok(None),
        Phase::Joining | Phase::Excluded | Phase::Restored => bail!(
            "this server is no member of its managed etcd at present: run this on another server; `svcnet \
             etcd reset` makes this one a new cluster"
        ),
    }

    tls::refresh(&directory, &record);
    let cluster = Cluster::new(&directory, &record);
    let view = cluster.observe(&record).await;
    if !view.is_current {
        bail!(
            "etcd has no quorum ({}): start the servers, or their service svcnet-etcd. If they are lost, \
             `svcnet etcd reset` makes this server's data, or a snapshot, a new cluster",
            view.failures()
        );
    }
    Ok(Some(cluster.config().clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::test_record;
    use crate::report::Problem;

    #[test]
    fn only_the_backup_of_one_of_several_servers_needs_a_decision() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path());
        assert_eq!(inspect_restored(dir.path()), None);

        for record in [test_record(Phase::Restored, 1), test_record(Phase::Member, 3)] {
            directory.save(&record).unwrap();
            assert_eq!(inspect_restored(dir.path()), None);
        }

        directory.save(&test_record(Phase::Restored, 3)).unwrap();
        let problems = inspect_restored(dir.path()).unwrap().problems();
        let name = "s1".to_string();
        assert_eq!(problems, [Problem::Restored { name }]);
    }
}
