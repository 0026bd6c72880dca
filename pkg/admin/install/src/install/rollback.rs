//! Undoes a failed installation, as far as etcd allows.
//!
//! A conversion or a join that is committed cannot be undone: the objects are in etcd, and other servers may
//! count on the member. Neither can an upgrade of etcd that may have raised the version of the cluster.

use std::env;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use svcnet_check::settings::Property;
use svcnet_etcd::{Phase, State};
use svcnet_files::PRIVATE;
use svcnet_programs::{Component, Directory, EtcdVersion, Offer, Set};
use svcnet_text::config_file;

use super::checkpoint;
use crate::host::disk::{self, DesiredFile};
use crate::host::record::{Checkpoint, Record, SavedBinary};
use crate::host::services::{Unit, Verb};
use crate::host::{Host, etcd, print_line, warn};

/// The state of a host with managed etcd, when its installation has failed.
#[derive(Debug, Clone, Copy, Default)]
struct Facts {
    was_member: bool,
    replaces_etcd: bool,
    is_etcd_responding: bool,
    /// Whether the previous etcd is known to have the minor version of the new one.
    has_same_minor: bool,
    previous_binary_has_etcd: bool,
}

/// What a rollback leaves in place on such a host, besides the service of etcd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Kept {
    binary: bool,
    /// The program of etcd.
    program: bool,
    settings: Vec<&'static str>,
}

impl Kept {
    /// Describes what stays, and why. Returns `None` if everything is rolled back.
    fn describe(&self, was_member: bool) -> Option<&'static str> {
        if self.binary {
            Some("the binary, etcd and its settings, because this server is a member now")
        } else if self.program && !was_member {
            Some("etcd and its settings, because this server is a member now")
        } else if self.program {
            Some("the new etcd, which cannot be downgraded")
        } else {
            None
        }
    }
}

fn kept(facts: Facts) -> Kept {
    let binary = !facts.previous_binary_has_etcd;
    if !facts.was_member {
        return Kept {
            binary,
            program: true,
            settings: Property::Membership.settings().collect(),
        };
    }

    // The previous etcd would refuse data that a later minor version has taken over.
    let program = facts.replaces_etcd && facts.is_etcd_responding && !facts.has_same_minor;
    Kept {
        binary,
        program,
        settings: if program { vec!["etcd-path"] } else { Vec::new() },
    }
}

/// Returns to the checkpoint, and returns the error for the user.
pub(super) async fn roll_back(
    host: &Host,
    record: &mut Record,
    checkpoint: &Checkpoint,
    failure: &str,
) -> anyhow::Error {
    print_line("rolling back");
    let mut checkpoint = checkpoint.clone();
    let kept = match restore(host, &mut checkpoint).await {
        Ok(kept) => kept,
        Err(error) => return anyhow!("{failure}\nThe rollback failed: {error:#}"),
    };
    let restarted = checkpoint::restart_services(host, &checkpoint);

    record.checkpoint = None;
    record.mirror = host.record.as_ref().and_then(|record| record.mirror.clone());
    if let Err(error) = record.save() {
        warn(format_args!("{error:#}"));
    } else if checkpoint.binary == SavedBinary::Linked {
        _ = disk::remove_file(&host.paths.old_binary());
    }

    let outcome = match (kept.describe(checkpoint.was_member), restarted) {
        (None, Ok(())) => "Rolled back: the previous version and settings run again".to_string(),
        (None, Err(error)) => format!("Rolled back, but the previous version is not ready either: {error:#}"),
        (Some(kept), Ok(())) => format!("Rolled back, except for {kept}. svcnet runs again"),
        (Some(kept), Err(error)) => {
            format!("Rolled back, except for {kept}. svcnet is still not ready: {error:#}")
        }
    };
    anyhow!("{failure}\n{outcome}")
}

/// Restores the files, after removing from the checkpoint what must stay.
async fn restore(host: &Host, checkpoint: &mut Checkpoint) -> anyhow::Result<Kept> {
    let settings = host.settings()?;
    let data_dir = settings.data_dir();
    if !host.init.is_installed(Unit::Etcd) && etcd::phase(data_dir)?.is_none() {
        checkpoint::restore_files(host, checkpoint)?;
        return Ok(Kept::default());
    }

    // A running server could still commit its conversion.
    if !checkpoint.was_member {
        host.init.control(Verb::Stop, Unit::Server)?;
    }

    if etcd::phase(data_dir)?.is_none() {
        svcnet_etcd::stop(data_dir)?;
        checkpoint::restore_files(host, checkpoint)?;
        if !host.init.is_installed(Unit::Etcd) {
            etcd::set_service(data_dir, false)?;
        }
        return Ok(Kept::default());
    }

    let directory = Directory::standard();
    let current = directory.current()?;
    let previous = checkpoint
        .runtime
        .as_ref()
        .map(|id| directory.set(id))
        .transpose()?;

    let versions = etcd_version(previous.as_ref()).zip(etcd_version(current.as_ref()));
    let kept = kept(Facts {
        was_member: checkpoint.was_member,
        replaces_etcd: checkpoint.replaces_etcd,
        is_etcd_responding: etcd::own_state(data_dir).await != State::Unreachable,
        has_same_minor: versions.is_some_and(|(old, new)| old.has_same_minor(new)),
        previous_binary_has_etcd: previous_binary_has_etcd(host, checkpoint),
    });

    keep_unit(host, checkpoint, Unit::Etcd);
    if kept.binary {
        checkpoint.binary = SavedBinary::Unchanged;
        keep_unit(host, checkpoint, Unit::Server);
    }

    if kept.program {
        checkpoint.replaces_etcd = false;
        if let Some(current) = &current
            && current.components().contains(&Component::Etcd)
        {
            let offer = Offer::combine(previous.as_ref(), current)?;
            checkpoint.runtime = Some(offer.stage(&directory).await?);
        }
    }

    keep_settings(host, checkpoint, &kept.settings)?;

    checkpoint::restore_files(host, checkpoint)?;
    Ok(kept)
}

fn etcd_version(set: Option<&Set>) -> Option<EtcdVersion> {
    set?.version(Component::Etcd)?.parse().ok()
}

fn previous_binary_has_etcd(host: &Host, checkpoint: &Checkpoint) -> bool {
    match checkpoint.binary {
        SavedBinary::Unchanged => true,
        SavedBinary::Absent => false,
        SavedBinary::Linked => host.binary_at(&host.paths.old_binary()).has_command("etcd"),
    }
}

fn keep_unit(host: &Host, checkpoint: &mut Checkpoint, unit: Unit) {
    let path = host.init.unit_file(unit);
    checkpoint
        .files
        .retain(|saved| Some(&saved.path) != path.as_ref());
}

/// Copies these settings from the configuration file to its saved version.
fn keep_settings(host: &Host, checkpoint: &mut Checkpoint, keys: &[&str]) -> anyhow::Result<()> {
    let Some(saved) = checkpoint
        .files
        .iter_mut()
        .find(|saved| saved.path == host.paths.config)
    else {
        return Ok(());
    };

    let settings = host.settings()?;
    let mut values = Vec::new();
    for &key in keys {
        if let Some(value) = settings.get(key) {
            values.push((key.to_string(), value.to_string()));
        }
    }
    if values.is_empty() {
        return Ok(());
    }

    let temp_dir = tempfile::tempdir().map_err(|error| disk::write_error(error, &env::temp_dir()))?;
    let copy = temp_dir.path().join("config.yaml");
    DesiredFile::new(&copy, saved.content.clone().unwrap_or_default(), PRIVATE).write()?;
    config_file::set(&copy, &values).context("keep the settings of etcd")?;

    saved.content = disk::read(&copy)?;
    // The file may now contain a token.
    saved.mode = PRIVATE;
    Ok(())
}

/// Stops a server that has failed to join, and removes its member. Returns what has become of it, or `None`
/// if it has joined after all.
pub(super) async fn withdraw(host: &Host, data_dir: &Path) -> anyhow::Result<Option<String>> {
    if etcd::phase(data_dir)? == Some(Phase::Member) {
        return Ok(None);
    }

    host.init.control(Verb::Stop, Unit::Server)?;
    if etcd::phase(data_dir)? == Some(Phase::Member) {
        host.init.control(Verb::Start, Unit::Server)?;
        return Ok(None);
    }

    // etcd keeps running until its member is removed, because it may be a voter that the quorum needs.
    if let Err(error) = svcnet_etcd::leave(data_dir).await {
        host.init.control(Verb::Start, Unit::Server)?;
        return Ok(Some(format!(
            "It keeps trying, because its member could not be removed: {error:#}"
        )));
    }

    host.init.control(Verb::Stop, Unit::Etcd)?;
    Ok(Some(
        "It is stopped, and has left no member behind. Fix the cause and repeat this command, or run `svcnet \
         uninstall`, which deletes this host's data and volumes"
            .to_string(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_committed_conversion_keeps_what_the_member_needs() {
        let mut facts = Facts::default();
        let upgraded = kept(facts);
        assert!(upgraded.binary);
        assert!(upgraded.program);
        assert!(upgraded.settings.contains(&"cluster-init"));

        facts.previous_binary_has_etcd = true;
        assert!(!kept(facts).binary);
        assert!(kept(facts).program);
    }

    #[test]
    fn only_a_running_etcd_of_another_minor_version_survives_the_rollback_of_an_upgrade() {
        let upgraded = Facts {
            was_member: true,
            replaces_etcd: true,
            is_etcd_responding: true,
            has_same_minor: false,
            previous_binary_has_etcd: true,
        };
        let unchanged = Facts {
            replaces_etcd: false,
            ..upgraded
        };
        let patched = Facts {
            has_same_minor: true,
            ..upgraded
        };
        let failed = Facts {
            is_etcd_responding: false,
            ..upgraded
        };

        for (facts, keeps_program) in [
            (upgraded, true),
            (unchanged, false),
            (patched, false),
            (failed, false),
        ] {
            let kept = kept(facts);
            assert_eq!(kept.program, keeps_program, "{facts:?}");
            assert!(!kept.binary, "{facts:?}");
            assert!(!kept.settings.contains(&"etcd-port"), "{facts:?}");
        }
    }
}
