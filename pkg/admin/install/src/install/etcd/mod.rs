//! Checks that a server can found, join or keep a managed etcd, and with which program.

mod goal;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use svcnet_etcd::{DatastoreMode, Phase, Report, State};
use svcnet_files::search_path::is_program;
use svcnet_programs::{Component, Directory, EtcdVersion, Server, ServerOffer, Set};
use svcnet_runtime::join::JoinToken;

pub(super) use self::goal::Goal;
use self::goal::{Facts, decide};
use super::settings_draft::SettingsDraft;
use super::{InstallRequest, preflight};
use crate::host::binary::Binary;
use crate::host::settings::Settings;
use crate::host::{Role, disk, etcd, warn};

/// The directories in which a service finds the host's etcd. The PATH of the user's shell may have more.
const SERVICE_DIRECTORIES: [&str; 3] = ["/usr/local/bin", "/usr/bin", "/opt/bin"];

/// The managed etcd of the server that is being installed.
pub(super) struct Etcd {
    pub(super) goal: Goal,
    /// Whether svcnet provides the program.
    pub(super) is_provided: bool,
    /// The versions with which the program must be compatible.
    pub(super) members: Vec<EtcdVersion>,
    /// Why the program must not be replaced now.
    pub(super) hold: Option<String>,
    /// The server to join, or to get the programs from.
    pub(super) server: Option<Server>,
}

impl Etcd {
    /// `None` unless the host needs a managed etcd. It changes nothing.
    pub(super) async fn check(
        request: &InstallRequest,
        draft: &SettingsDraft,
        binary: &Binary,
    ) -> anyhow::Result<Option<Self>> {
        if request.role != Role::Server {
            return Ok(None);
        }

        let settings = &draft.settings;
        let data_dir = settings.data_dir();
        check_move(draft.current.data_dir(), data_dir)?;

        let phase = etcd::phase(data_dir)?;
        let report = svcnet_etcd::inspect(data_dir).await?;
        let has_served = data_dir.join("pki").exists();
        let facts = Facts {
            phase,
            mode: datastore_mode(settings, has_served && !request.names_server()),
            is_join_requested: request.names_server(),
            has_member: report.is_some(),
            has_embedded_store: svcnet_etcd::Directory::new(data_dir).has_embedded_store(),
            has_served,
            starts: request.start,
        };
        let Some(goal) = decide(facts)? else {
            return Ok(None);
        };

        ensure!(
            binary.has_command("etcd"),
            "{} is too old for a server with managed etcd",
            binary.path().display()
        );
        check_directory(data_dir)?;
        if facts.is_join_requested {
            check_same_cluster(settings)?;
        }

        let current = Directory::standard().current()?;
        let mut etcd = Self {
            goal,
            is_provided: false,
            members: Vec::new(),
            hold: None,
            server: None,
        };
        if goal.needs_server(facts, current.is_some()) {
            // The quorum may depend on an interrupted join, and a machine image joins at its first boot.
            let is_optional = !goal.joins() || phase == Some(Phase::Joining) || !request.start;
            match etcd.query_server(settings).await {
                Err(error) if is_optional => warn(format_args!("{error:#}")),
                outcome => outcome?,
            }
        }

        // A server that rejoins starts without its data and its former peers.
        if let Some(report) = &report
            && goal != Goal::Rejoin
        {
            etcd.add_members(report, current.as_ref());
            if request.start && settings.text("etcd-path") != draft.current.text("etcd-path") {
                check_restart(report)?;
            }
        }

        etcd.is_provided = etcd.needs_program(settings, current.as_ref()).await?;
        Ok(Some(etcd))
    }

    /// Fails if the etcd of a staged set cannot run in this cluster. Its source may not have known its
    /// version.
    pub(super) fn check_set(&self, set: &Set) -> anyhow::Result<()> {
        let version: EtcdVersion = set
            .version(Component::Etcd)
            .context("the obtained etcd reports no version; use another --bundle or --runtime-mirror")?
            .parse()?;
        version
            .check(&self.members)
            .map_err(|error| anyhow!("{error}; supply another version with --bundle or --etcd-path"))
    }

    async fn query_server(&mut self, settings: &Settings) -> anyhow::Result<()> {
        // After `svcnet etcd rejoin`, the server knows where to join.
        let Some(url) = settings.text("server") else {
            return Ok(());
        };
        let Some(token) = preflight::token(settings)?.or_else(|| own_token(settings)) else {
            bail!(
                "--server needs the servers' token: on a server, `svcnet token create --role server` prints \
                 a line to run here. Or set SVCNET_TOKEN"
            );
        };

        let server = Server::with_token(url, &token).await?;
        let offer = server
            .server_offer()
            .await
            .with_context(|| format!("cannot join {url}"))?;
        let differences = differing_flags(&offer, settings);
        if !differences.is_empty() {
            warn(format_args!(
                "unlike this server, {url} has {}",
                differences.join(" ")
            ));
        }

        self.members = offer.etcd_versions();
        self.server = Some(server);
        Ok(())
    }

    fn add_members(&mut self, report: &Report, current: Option<&Set>) {
        self.hold = hold(report);

        // The installed program stands for this host's member, which may be stopped.
        let installed = current.and_then(|set| set.version(Component::Etcd));
        let reported = report.members.iter().map(|member| member.version.as_str());
        for version in reported.chain(installed) {
            if let Ok(version) = version.parse::<EtcdVersion>() {
                self.members.push(version);
            }
        }
    }

    /// Whether svcnet must provide the program. Fails if that of `--etcd-path` cannot be used.
    async fn needs_program(&self, settings: &Settings, current: Option<&Set>) -> anyhow::Result<bool> {
        if let Some(path) = settings.text("etcd-path") {
            self.check_program(Path::new(path)).await.context("--etcd-path")?;
            return Ok(false);
        }

        // A program stays with its owner.
        if current.is_some_and(|set| set.components().contains(&Component::Etcd)) {
            return Ok(true);
        }
        let Some(path) = host_program() else {
            return Ok(true);
        };

        let Err(error) = self.check_program(&path).await else {
            return Ok(false);
        };
        if self.goal == Goal::Run {
            warn(format_args!("{}: {error:#}", path.display()));
            return Ok(false);
        }
        warn(format_args!("{} is not used: {error:#}", path.display()));
        Ok(true)
    }

    async fn check_program(&self, path: &Path) -> anyhow::Result<()> {
        EtcdVersion::of_program(path).await?.check(&self.members)
    }
}

/// A server that has run ignores the key `server` without a token: its file may also serve an agent.
fn datastore_mode(settings: &Settings, join_needs_token: bool) -> DatastoreMode {
    let has_token = settings.get("token").is_some() || settings.get("token-file").is_some();
    if settings.text("datastore-endpoint").is_some() {
        DatastoreMode::External
    } else if settings.text("server").is_some() && (has_token || !join_needs_token) {
        DatastoreMode::Join
    } else if settings.is_true("cluster-init") {
        DatastoreMode::Found
    } else {
        DatastoreMode::Embedded
    }
}

fn host_program() -> Option<PathBuf> {
    SERVICE_DIRECTORIES
        .iter()
        .map(|directory| Path::new(directory).join("etcd"))
        .find(|path| is_program(path))
}

/// Fails if etcd still runs in the previous data directory. A copy of its data lacks the votes and writes
/// that the member has acknowledged since.
fn check_move(old_dir: &Path, new_dir: &Path) -> anyhow::Result<()> {
    // The paths may be two names of one directory.
    if old_dir != new_dir
        && svcnet_etcd::Directory::new(old_dir).is_running()
        && !svcnet_etcd::Directory::new(new_dir).is_running()
    {
        bail!(
            "--data-dir: etcd still runs in {}, so a copy of its data is outdated: run `svcnet stop`, and \
             then move the directory",
            old_dir.display()
        );
    }
    Ok(())
}

/// Fails if DATA-DIR/etcd belongs to another program. `svcnet uninstall` would delete it.
fn check_directory(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join("etcd");
    // It may be the mount point of a new disk.
    let has_files = disk::readable_entries(&path).any(|entry| entry.file_name() != "lost+found");
    ensure!(
        !has_files || svcnet_etcd::Directory::new(data_dir).is_own(),
        "{} has files that are not svcnet's: move them away, or choose another --data-dir",
        path.display()
    );
    Ok(())
}

/// Fails if the restart for another `--etcd-path` could cost the quorum. A member that has failed itself
/// may need that program.
fn check_restart(report: &Report) -> anyhow::Result<()> {
    if etcd::reporter_state(report) == State::Healthy
        && let Some(reason) = hold(report)
    {
        bail!("--etcd-path: a restart of etcd could cost the quorum, because {reason}");
    }
    Ok(())
}

/// The servers' token of the cluster in the data directory.
fn own_token(settings: &Settings) -> Option<String> {
    let text = svcnet_text::read(&settings.data_dir().join("token")).ok()?;
    Some(text.trim().to_string())
}

/// Fails if the token belongs to another cluster than the data directory.
fn check_same_cluster(settings: &Settings) -> anyhow::Result<()> {
    let given = preflight::token(settings)?.as_deref().and_then(ca_hash);
    let own = own_token(settings).as_deref().and_then(ca_hash);
    if given.is_some() && own.is_some() && given != own {
        bail!(
            "this server belongs to another cluster than the token: `svcnet uninstall` removes it from its \
             own first, and deletes its data and volumes (`svcnet backup FILE --volumes` saves them)"
        );
    }
    Ok(())
}

fn ca_hash(token: &str) -> Option<String> {
    Some(token.parse::<JoinToken>().ok()?.ca_hash())
}

/// The shared settings of the joined server that this one lacks, or spells differently.
fn differing_flags(offer: &ServerOffer, settings: &Settings) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, value) in offer.settings() {
        if settings.get(key) != Some(value) {
            flags.push(format!("--{key}={value}"));
        }
    }
    flags
}

/// Explains why this host's member must not restart with another program: that could cost the quorum, and the
/// version of a failed member is unknown.
fn hold(report: &Report) -> Option<String> {
    let member = report
        .members
        .iter()
        .find(|member| member.name != report.reporter && member.state != State::Healthy)?;
    Some(format!(
        "the member {} is {}; repeat this command when all are healthy",
        member.name, member.state
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs::{self, File};

    use svcnet_etcd::Member;

    use super::*;

    fn report(states: [State; 3]) -> Report {
        let mut report = Report::default();
        report.reporter = "s1".to_string();
        for (name, state) in ["s1", "s2", "s3"].into_iter().zip(states) {
            let mut member = Member::default();
            member.name = name.to_string();
            member.state = state;
            report.members.push(member);
        }
        report
    }

    fn settings_with(keys: &[&str]) -> Settings {
        let mut values = BTreeMap::new();
        for key in keys {
            values.insert(key.to_string(), "true".to_string());
        }
        Settings::from(values)
    }

    #[test]
    fn the_settings_choose_the_datastore_as_for_the_server() {
        assert_eq!(
            datastore_mode(&settings_with(&[]), false),
            DatastoreMode::Embedded
        );
        assert_eq!(
            datastore_mode(&settings_with(&["cluster-init"]), false),
            DatastoreMode::Found
        );

        let without_token = settings_with(&["server"]);
        assert_eq!(datastore_mode(&without_token, false), DatastoreMode::Join);
        assert_eq!(datastore_mode(&without_token, true), DatastoreMode::Embedded);

        let rejoined_founder = settings_with(&["server", "token-file", "cluster-init"]);
        assert_eq!(datastore_mode(&rejoined_founder, true), DatastoreMode::Join);

        let external = settings_with(&["server", "token", "datastore-endpoint"]);
        assert_eq!(datastore_mode(&external, false), DatastoreMode::External);
    }

    #[test]
    fn the_directory_of_another_etcd_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        check_directory(dir.path()).unwrap();

        fs::create_dir_all(dir.path().join("etcd/lost+found")).unwrap();
        check_directory(dir.path()).unwrap();

        fs::create_dir(dir.path().join("etcd/member")).unwrap();
        assert!(check_directory(dir.path()).is_err());

        etcd::set_service(dir.path(), true).unwrap();
        check_directory(dir.path()).unwrap();
    }

    #[test]
    fn the_data_of_a_running_etcd_cannot_move() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("old");
        let copy = dir.path().join("copy");
        let alias = dir.path().join("alias");
        fs::create_dir_all(old.join("etcd")).unwrap();
        std::os::unix::fs::symlink(&old, &alias).unwrap();
        check_move(&old, &copy).unwrap();

        let lock = File::create(old.join("etcd/lock")).unwrap();
        lock.lock().unwrap();

        assert!(check_move(&old, &copy).is_err());
        check_move(&old, &old).unwrap();
        check_move(&old, &alias).unwrap();
    }

    #[test]
    fn a_member_that_the_quorum_may_need_is_not_restarted() {
        check_restart(&report([State::Healthy; 3])).unwrap();
        check_restart(&report([State::Unreachable; 3])).unwrap();

        let degraded = report([State::Healthy, State::Healthy, State::Unreachable]);
        assert!(check_restart(&degraded).is_err());
    }

    #[test]
    fn only_the_failure_of_another_member_holds_an_upgrade() {
        assert_eq!(hold(&report([State::Healthy; 3])), None);
        assert_eq!(
            hold(&report([State::Unreachable, State::Healthy, State::Healthy])),
            None
        );

        let reason = hold(&report([State::Healthy, State::Healthy, State::Unreachable])).unwrap();
        assert!(reason.starts_with("the member s3 is unreachable"), "{reason}");
    }
}
