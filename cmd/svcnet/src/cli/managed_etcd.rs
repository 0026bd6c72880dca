//! The flags of a managed etcd, and its connection to the API server.

use std::path::{Path, PathBuf};

use anyhow::bail;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use svcnet_apiserver::{ApiServer, EtcdConfig, EtcdRoute};
use svcnet_etcd::{CLIENT_PORT, Config, DatastoreMode, Directory, Handle, PEER_PORT, ServerData};
use svcnet_runtime::servers;

use crate::flags::Directories;
use crate::settings::Problems;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Datastore")]
pub(super) struct ManagedFlags {
    /// Create an etcd cluster that additional servers can join; converts the embedded store if there is one
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value = "false",
          default_missing_value = "true", hide_default_value = true, value_parser = str::parse::<bool>,
          action = clap::ArgAction::Set)]
    cluster_init: bool,
    /// Join the cluster of this server, such as https://10.0.0.1:6443, as an additional server; needs the
    /// token of `svcnet token create --role server`
    #[arg(long, value_name = "URLS")]
    server: Option<String>,
    /// The etcd program [default: the one that svcnet has installed, otherwise that in PATH]
    #[arg(long, value_name = "FILE")]
    etcd_path: Option<PathBuf>,
    /// Port at which this server's etcd serves the servers
    #[arg(long, value_name = "PORT", default_value_t = CLIENT_PORT, value_parser = parse_port)]
    etcd_port: u16,
    /// Port at which this server's etcd serves the other members
    #[arg(long, value_name = "PORT", default_value_t = PEER_PORT, value_parser = parse_port)]
    etcd_peer_port: u16,
}

/// The validated flags.
#[derive(Debug)]
pub(super) struct Managed {
    flags: ManagedFlags,
    mode: DatastoreMode,
}

/// The other datastore flags that are set.
#[derive(Clone, Copy)]
pub(super) struct Others {
    pub(super) has_endpoint: bool,
    pub(super) has_token: bool,
}

/// The API server's tools for a data directory.
pub(super) struct DataDirectory {
    pub(super) path: PathBuf,
    /// `--token`
    pub(super) token: Option<String>,
}

fn parse_port(text: &str) -> anyhow::Result<u16> {
    match text.parse() {
        Ok(0) | Err(_) => bail!("must be a port from 1 to 65535"),
        Ok(port) => Ok(port),
    }
}

impl ManagedFlags {
    pub(super) fn check(&self, others: Others, dirs: &Directories, problems: &mut Problems<'_>) -> Managed {
        // A configuration file or environment that also serves an agent has `server`, which servers used to
        // ignore.
        let is_for_agent = !problems.sources.is_flag("server")
            && (others.has_endpoint || (!others.has_token && dirs.has_run_server()));
        let urls = self.server.as_deref().unwrap_or_default();
        let joins = servers::split(urls).next().is_some() && !is_for_agent;

        if others.has_endpoint {
            for (flag, is_set) in [("cluster-init", self.cluster_init), ("server", joins)] {
                if is_set {
                    problems.add(
                        flag,
                        "is for an etcd that svcnet manages, so it excludes --datastore-endpoint",
                    );
                }
            }
        } else if joins && !Directory::new(&dirs.data_dir).state_file().exists() {
            if self.cluster_init {
                problems.add(
                    "cluster-init",
                    "creates a cluster, and --server joins one: remove one of them",
                );
            }
            if !others.has_token && !dirs.data_dir.join("token").exists() {
                problems.add(
                    "server",
                    "needs the servers' token (--token-file), which `svcnet token create --role server` \
                     prints on a running server; to add a node without a control plane, use `svcnet agent`",
                );
            }
        }

        if joins && let Some(url) = servers::split(urls).find(|url| !url.starts_with("https://")) {
            problems.add(
                "server",
                format_args!("{url:?} is not a server URL like https://10.0.0.1:6443"),
            );
        }
        if self.etcd_port == self.etcd_peer_port {
            problems.add("etcd-peer-port", "must differ from --etcd-port");
        }

        let mode = if others.has_endpoint {
            DatastoreMode::External
        } else if joins {
            DatastoreMode::Join
        } else if self.cluster_init {
            DatastoreMode::Found
        } else {
            DatastoreMode::Embedded
        };
        Managed {
            flags: self.clone(),
            mode,
        }
    }
}

impl Managed {
    pub(super) fn apply_to(&self, config: &mut Config) {
        config.mode = self.mode;
        config.client_port = self.flags.etcd_port;
        config.peer_port = self.flags.etcd_peer_port;
        config.etcd_path = etcd_path(self.flags.etcd_path.as_deref());
        if self.mode == DatastoreMode::Join {
            config.servers = self.flags.server.clone().unwrap_or_default();
        }
    }
}

/// The program of `--etcd-path`, or else the one that svcnet has installed.
pub(super) fn etcd_path(flag: Option<&Path>) -> Option<PathBuf> {
    match flag {
        Some(path) => Some(path.to_path_buf()),
        None => svcnet_programs::Directory::standard().program("etcd"),
    }
}

/// Serves the routes of a managed etcd.
pub(super) fn attach(server: ApiServer, etcd: Handle) -> ApiServer {
    server.with_managed_etcd_async(move |route| {
        let etcd = etcd.clone();
        async move {
            match route {
                EtcdRoute::Invitation => etcd.invitation(),
                EtcdRoute::PeerStatus => etcd.peer_status(),
                _ => etcd.confirmed_report().await,
            }
        }
    })
}

impl ServerData for DataDirectory {
    fn peer_token(&self) -> Option<String> {
        svcnet_apiserver::peer_token(&self.path)
    }

    fn export_embedded(&self) -> anyhow::Result<Vec<u8>> {
        svcnet_apiserver::export_store(&self.path)
    }

    fn export<'a>(&'a self, etcd: &'a EtcdConfig) -> LocalBoxFuture<'a, anyhow::Result<Vec<u8>>> {
        async move {
            // Recovering the objects matters more than the token.
            if let Err(error) = svcnet_apiserver::recover_token(etcd, &self.path).await {
                eprintln!("svcnet: warning: DATA-DIR/token may be from before a rotation: {error:#}");
            }
            svcnet_apiserver::export_datastore(etcd, &self.path).await
        }
        .boxed_local()
    }

    fn import<'a>(
        &'a self,
        snapshot: &'a Path,
        etcd: &'a EtcdConfig,
    ) -> LocalBoxFuture<'a, anyhow::Result<u64>> {
        svcnet_apiserver::import_datastore(snapshot, etcd, &self.path, self.token.as_deref()).boxed_local()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::settings::SettingSources;

    const JOIN: &str = "--server=https://10.0.0.1:6443";
    const NO_OTHERS: Others = Others {
        has_endpoint: false,
        has_token: false,
    };
    const WITH_TOKEN: Others = Others {
        has_token: true,
        ..NO_OTHERS
    };
    const WITH_ENDPOINT: Others = Others {
        has_endpoint: true,
        ..NO_OTHERS
    };
    const WITH_BOTH: Others = Others {
        has_endpoint: true,
        has_token: true,
    };

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: ManagedFlags,
    }

    /// Checks settings from the configuration file, on a host that has not run a server.
    fn check(args: &[&str], others: Others) -> anyhow::Result<DatastoreMode> {
        let cli = Cli::try_parse_from(["svcnet"].iter().chain(args))?;
        let dirs = Directories {
            data_dir: "/nonexistent".into(),
            run_dir: "/nonexistent".into(),
        };

        let sources = SettingSources::default();
        let mut problems = Problems::new(&sources);
        let managed = cli.flags.check(others, &dirs, &mut problems);
        problems.check()?;
        Ok(managed.mode)
    }

    #[test]
    fn the_settings_choose_one_datastore() {
        assert_eq!(check(&[], NO_OTHERS).unwrap(), DatastoreMode::Embedded);
        assert_eq!(
            check(&["--cluster-init"], NO_OTHERS).unwrap(),
            DatastoreMode::Found
        );
        assert_eq!(check(&[JOIN], WITH_TOKEN).unwrap(), DatastoreMode::Join);
        assert_eq!(check(&[JOIN], WITH_BOTH).unwrap(), DatastoreMode::External);
    }

    #[test]
    fn conflicting_or_incomplete_settings_name_their_remedy() {
        for (result, expected) in [
            (
                check(&["--cluster-init"], WITH_ENDPOINT),
                "excludes --datastore-endpoint",
            ),
            (check(&["--cluster-init", JOIN], WITH_TOKEN), "remove one of them"),
            (check(&[JOIN], NO_OTHERS), "--role server"),
            (check(&["--server=10.0.0.1"], WITH_TOKEN), "is not a server URL"),
            (check(&["--etcd-port=2380"], NO_OTHERS), "must differ"),
            (check(&["--etcd-port=0"], NO_OTHERS), "from 1 to 65535"),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
