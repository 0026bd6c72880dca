//! Checks that reject an installation before anything is changed.

use std::env;
use std::path::Path;

use anyhow::{Context as _, bail};
use svcnet_apiserver::KubeconfigAccess;
use svcnet_check::data_dir;
use svcnet_model::types::CidrList;
use svcnet_model::wellknown::{DEFAULT_CLUSTER_CIDR, DEFAULT_SERVICE_CIDR};
use svcnet_runtime::join::{ClusterFacts, JoinError, JoinToken, join};
use svcnet_runtime::reason;

use super::InstallRequest;
use super::settings_draft::SettingsDraft;
use crate::host::binary::Binary;
use crate::host::settings::Settings;
use crate::host::{Host, Role, is_packaged, print_line, warn};

/// Variables of k3s's installer, and their equivalents.
const K3S_VARIABLES: [(&str, &str); 5] = [
    ("K3S_URL", "SVCNET_SERVER"),
    ("K3S_TOKEN", "SVCNET_TOKEN"),
    ("K3S_TOKEN_FILE", "SVCNET_TOKEN_FILE"),
    ("K3S_NODE_NAME", "SVCNET_NODE_NAME"),
    ("INSTALL_K3S_BIN_DIR", "SVCNET_BIN_DIR"),
];

/// A setting with an address range of the cluster.
struct RangeSetting {
    key: &'static str,
    default: &'static str,
    /// The consequence if the setting no longer contains the cluster's range.
    effect: &'static str,
}

const RANGE_SETTINGS: [RangeSetting; 2] = [
    RangeSetting {
        key: "cluster-cidr",
        default: DEFAULT_CLUSTER_CIDR,
        effect: "existing nodes keep their pod CIDRs, and pods on different nodes cannot connect until \
                 each node is deleted and joins again",
    },
    RangeSetting {
        key: "service-cluster-ip-range",
        default: DEFAULT_SERVICE_CIDR,
        effect: "running pods keep the old addresses of DNS and the API until they are recreated, and \
                 agents must join again",
    },
];
/// The status with which a server refuses a node name that another host uses.
const CONFLICT: u16 = 409;

/// Where the cluster's address ranges come from.
pub(super) enum RangeSource {
    /// The settings, or an earlier join.
    Configured,
    Server(ClusterFacts),
    /// A backup that is not restored yet, or a server that was not queried.
    Unknown,
}

/// Checks that the role and the binary are compatible with the existing installation.
pub(super) fn check_installation(
    host: &Host,
    request: &InstallRequest,
    binary: &Binary,
) -> anyhow::Result<()> {
    for (variable, equivalent) in K3S_VARIABLES {
        if env::var_os(variable).is_some_and(|value| !value.is_empty()) {
            warn(format_args!("{variable} has no effect here: use {equivalent}"));
        }
    }

    let role = request.role.name();
    let other = request.role.other().unit();
    if host.init.is_installed(other) {
        bail!(
            "this host runs {other} already, and a server contains an agent: `svcnet uninstall` removes it \
             first, and deletes its data and volumes (`svcnet backup FILE --volumes` saves them)"
        );
    }

    if is_packaged() {
        bail!(
            "svcnet is installed as a package. Configure and start that one:\n  \
             svcnet config set {role} FLAGS && systemctl enable --now svcnet-{role}"
        );
    }

    let version = binary.version()?;
    if !binary.has_command("config") {
        bail!(
            "{} is older than this installer: use the install.sh of that version",
            version.name
        );
    }

    let installed = host.installed_binary().and_then(|binary| binary.version().ok());
    let (expected, source) = match (request.build, installed) {
        (Some(build), _) => (build, format!("--{build} selects")),
        (None, Some(installed)) => (installed.build, "this host has".to_string()),
        (None, None) => return Ok(()),
    };

    let actual = version.build;
    if actual != expected {
        bail!(
            "{} is the {actual} build, but {source} the {expected} build: nothing was changed.\n  \
             Supply a binary of the {expected} build, or install the {actual} build with --{actual}",
            binary.path().display()
        );
    }

    Ok(())
}

/// Runs `svcnet check` with the settings that are about to be installed.
pub(super) fn check_host(
    host: &Host,
    request: &InstallRequest,
    settings: &Settings,
    ranges: &RangeSource,
    with_kubelet: bool,
    with_etcd: bool,
) -> anyhow::Result<()> {
    // The server only warns about it.
    let group = settings.get("write-kubeconfig-group").map(String::from);
    KubeconfigAccess::new(None, group)
        .group_id()
        .context("nothing was changed")?;

    let binary = host.own_binary();
    let mut command = binary.command(&["check", "--quiet"]);
    if with_kubelet {
        command.args(["--with-kubelet", "--before-install"]);
    }
    if with_etcd {
        command.arg("--with-etcd");
    }
    if matches!(ranges, RangeSource::Unknown) {
        command.arg("--unknown-ranges");
    }

    for key in &request.check_settings {
        if let Some(value) = settings.get(key).or(ranges.get(key)) {
            command.arg(format!("--{key}={value}"));
        }
    }

    if !binary.status(&mut command)?.success() {
        bail!(
            "this host is not ready for svcnet, and nothing was changed: do what is marked MISSING, then run \
             this again"
        );
    }

    Ok(())
}

impl RangeSource {
    /// The server's value for a setting.
    fn get(&self, key: &str) -> Option<&str> {
        let Self::Server(facts) = self else {
            return None;
        };
        match key {
            "cluster-cidr" => Some(&facts.cluster_cidr),
            "service-cluster-ip-range" => Some(&facts.service_cidr),
            "cluster-dns" => Some(&facts.cluster_dns),
            _ => None,
        }
    }
}

/// Checks that the data directory is present or new. A backup may replace one that is lost.
pub(super) fn check_data_dir(request: &InstallRequest, draft: &SettingsDraft) -> anyhow::Result<()> {
    let dir = draft.settings.data_dir();
    if request.backup.is_some() {
        return data_dir::require_mounted(dir);
    }
    data_dir::require_present(dir)?;

    // The former directory is also missing after a move.
    if request.role == Role::Server && !has_cluster(dir)? {
        data_dir::require_present(draft.current.data_dir())?;
    }
    Ok(())
}

fn has_cluster(data_dir: &Path) -> anyhow::Result<bool> {
    exists(&data_dir.join("pki"))
}

fn exists(path: &Path) -> anyhow::Result<bool> {
    path.try_exists()
        .with_context(|| format!("cannot read {}", path.display()))
}

/// Checks the settings that an existing cluster depends on. The test pod would pass in spite of the damage.
pub(super) fn check_existing_cluster(draft: &SettingsDraft) -> anyhow::Result<()> {
    let old_dir = draft.current.data_dir();
    let new_dir = draft.settings.data_dir();
    if !has_cluster(old_dir)? {
        return Ok(());
    }

    if !has_cluster(new_dir)? {
        bail!(
            "--data-dir: the cluster is in {old}, so a server with {new} would start an empty one; nothing \
             was changed. To move it, run `svcnet stop` and `mv -T {old} {new}`, then this command. To start \
             a new cluster, run `svcnet config set server --data-dir {new}` first",
            old = old_dir.display(),
            new = new_dir.display()
        );
    }

    for RangeSetting { key, default, effect } in RANGE_SETTINGS {
        let old = draft.current.get(key).unwrap_or(default);
        let new = draft.settings.get(key).unwrap_or(default);
        if !covers(new, old) {
            warn(format_args!(
                "--{key} no longer contains {old}: {effect}. To undo this, set --{key} {old}"
            ));
        }
    }

    Ok(())
}

/// Whether each network of one comma-separated list is within a network of the other.
fn covers(outer: &str, inner: &str) -> bool {
    let Ok(outer) = outer.parse::<CidrList>() else {
        return false;
    };
    let Ok(inner) = inner.parse::<CidrList>() else {
        return false;
    };

    inner
        .iter()
        .all(|network| outer.iter().any(|range| range.contains(&network)))
}

/// Once a backup is restored, checks that the services will find it. They would create a new cluster
/// otherwise.
pub(super) fn check_restored(
    host: &Host,
    request: &InstallRequest,
    draft: &SettingsDraft,
) -> anyhow::Result<RangeSource> {
    let is_restored = host
        .record
        .as_ref()
        .is_some_and(|record| record.restored == request.backup);
    if !is_restored {
        return Ok(RangeSource::Unknown);
    }

    let has_identity = match request.role {
        Role::Server => has_cluster(draft.settings.data_dir())?,
        Role::Agent => exists(&draft.settings.node_kubeconfig())?,
    };
    if !has_identity {
        bail!(
            "the backup is restored at its original paths, but these settings use {}: repeat the command \
             without changing --data-dir or --config",
            draft.settings.data_dir().display()
        );
    }

    Ok(RangeSource::Configured)
}

/// Checks that an agent is a member of a cluster, or can become one.
///
/// It tries the token by requesting a certificate, which it discards. A server that cannot be reached is not
/// an error, because hosts may be installed in any order.
pub(super) async fn check_membership(
    request: &InstallRequest,
    settings: &Settings,
    dry_run: bool,
) -> anyhow::Result<RangeSource> {
    if exists(&settings.node_kubeconfig())? {
        return Ok(RangeSource::Configured);
    }
    // A machine image gets its name and its token at its first boot.
    if !request.start && settings.get("server").is_some() {
        return Ok(RangeSource::Unknown);
    }

    let node = node_name(settings);
    let token = token(settings)?;
    let Some((server, token)) = settings.get("server").zip(token) else {
        bail!(
            "no cluster to join: on the server, `svcnet token create --role join --node {node}` prints a \
             line to run here. Or set SVCNET_SERVER=https://SERVER:6443 and SVCNET_TOKEN"
        );
    };

    let token: JoinToken = token.parse()?;
    if dry_run {
        return Ok(RangeSource::Unknown);
    }

    match join(server, &token, &node).await {
        Ok(joined) => Ok(RangeSource::Server(joined.facts)),
        // The name may be this host's own. The server recognizes a rejoining host by its address, which only
        // the agent knows.
        Err(JoinError::Refused { code: CONFLICT, .. }) => Ok(RangeSource::Unknown),
        Err(error) if error.is_transient() => {
            print_line(format_args!("{}; the agent will keep trying", reason(&error)));
            Ok(RangeSource::Unknown)
        }
        Err(error) => Err(error).context("nothing was changed"),
    }
}

pub(super) fn token(settings: &Settings) -> anyhow::Result<Option<String>> {
    if let Some(token) = settings.get("token") {
        return Ok(Some(token.trim().to_string()));
    }
    let Some(file) = settings.path("token-file") else {
        return Ok(None);
    };

    let text = svcnet_text::read(file).with_context(|| format!("read {} (--token-file)", file.display()))?;
    Ok(Some(text.trim().to_string()))
}

fn node_name(settings: &Settings) -> String {
    if let Some(name) = settings.get("node-name") {
        return name.to_string();
    }
    let host_name = nix::unistd::gethostname().unwrap_or_default();
    host_name.to_string_lossy().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_directory_does_not_pass_for_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!has_cluster(dir.path()).unwrap());

        std::os::unix::fs::symlink("pki", dir.path().join("pki")).unwrap();
        assert!(has_cluster(dir.path()).is_err());
    }

    #[test]
    fn a_range_may_grow_and_gain_a_family() {
        assert!(covers("10.244.0.0/15", "10.244.0.0/16"));
        assert!(covers("10.244.0.0/16,fd00:244::/56", "10.244.0.0/16"));
        assert!(!covers("10.42.0.0/16", "10.244.0.0/16"));
    }
}
