//! Flags of a datastore that several servers share. They have the names that k3s uses.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use svcnet_apiserver::{Endpoint, EtcdConfig};
use svcnet_runtime::resolve;

use super::managed_etcd::{Managed, ManagedFlags, Others};
use crate::flags::{Directories, List, parse_list};
use crate::settings::{Problems, SettingSources};

/// Prefix of all keys in etcd.
const PREFIX: &str = "/svcnet";

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Datastore")]
pub(crate) struct EtcdFlags {
    /// URLs of an external etcd cluster shared with other servers, comma-separated, such as
    /// https://10.0.0.1:2379 [default: the embedded store in DATA-DIR/store, or the managed etcd]
    #[arg(long, value_name = "URLS", value_parser = parse_list::<Endpoint>)]
    datastore_endpoint: Option<List<Endpoint>>,
    /// CA certificate for verifying etcd
    #[arg(long, value_name = "FILE")]
    datastore_cafile: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE")]
    datastore_certfile: Option<PathBuf>,
    /// Private key of the etcd client certificate
    #[arg(long, value_name = "FILE")]
    datastore_keyfile: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Datastore")]
pub(super) struct DatastoreFlags {
    #[command(flatten)]
    managed: ManagedFlags,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// Cluster token: DATA-DIR/token of another server, or any secret for the first server [default:
    /// DATA-DIR/token, generated if missing]
    #[arg(long, value_name = "TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) struct Datastore {
    /// The external etcd cluster.
    pub(super) etcd: Option<EtcdConfig>,
    pub(super) managed: Managed,
    pub(super) token: Option<String>,
}

impl DatastoreFlags {
    pub(super) fn check(&self, dirs: &Directories, problems: &mut Problems<'_>) -> Datastore {
        let others = Others {
            has_endpoint: self.etcd.datastore_endpoint.is_some(),
            has_token: self.token.is_some() || self.token_file.is_some(),
        };
        Datastore {
            managed: self.managed.check(others, dirs, problems),
            etcd: self.etcd.check(problems),
            token: self.token(problems),
        }
    }

    fn token(&self, problems: &mut Problems<'_>) -> Option<String> {
        let (flag, text) = match (&self.token, &self.token_file) {
            (Some(text), _) => ("token", text.clone()),
            (None, Some(path)) => match svcnet_text::read(path) {
                Ok(text) => ("token-file", text),
                Err(error) => {
                    problems.add("token-file", format_args!("{}: {error}", path.display()));
                    return None;
                }
            },
            (None, None) => return None,
        };

        let text = text.trim().to_string();
        // The token is stored on one line of a file and sent in an HTTP header.
        if text.is_empty() || !text.bytes().all(|b| b.is_ascii_graphic()) {
            problems.add(flag, "the token must be one word of ASCII characters");
            return None;
        }

        if is_agent_token(&text) {
            problems.add(
                flag,
                "this token admits agents only; an additional server needs the one in DATA-DIR/token of a \
                 running server",
            );
            return None;
        }

        Some(text)
    }
}

/// Whether `svcnet token create` made this token: `ID.SECRET`, 10 and 40 hexadecimal digits. A server must
/// not use it: the token encrypts the cluster's keys, which every agent could then read.
fn is_agent_token(token: &str) -> bool {
    let secret = token.split_once("::").map_or(token, |(_, secret)| secret);
    secret
        .split_once('.')
        .is_some_and(|(id, secret)| is_hex(id, 10) && is_hex(secret, 40))
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|b| b.is_ascii_hexdigit())
}

impl EtcdFlags {
    pub(super) fn is_external(&self) -> bool {
        self.datastore_endpoint.is_some()
    }

    /// The etcd that has a server's objects: the external one, else its managed one.
    pub(super) async fn datastore(&self, data_dir: &Path) -> anyhow::Result<Option<EtcdConfig>> {
        let sources = SettingSources::default();
        let mut problems = Problems::new(&sources);
        let external = self.check(&mut problems);
        problems.check()?;

        match external {
            Some(etcd) => Ok(Some(etcd)),
            None => svcnet_etcd::datastore(data_dir).await,
        }
    }

    pub(super) fn check(&self, problems: &mut Problems<'_>) -> Option<EtcdConfig> {
        let Some(endpoints) = self.datastore_endpoint.clone() else {
            for (flag, file) in [
                ("datastore-cafile", &self.datastore_cafile),
                ("datastore-certfile", &self.datastore_certfile),
                ("datastore-keyfile", &self.datastore_keyfile),
            ] {
                if file.is_some() {
                    problems.add(flag, "requires --datastore-endpoint");
                }
            }
            return None;
        };

        if endpoints.is_empty() {
            problems.add(
                "datastore-endpoint",
                "needs an etcd URL such as https://10.0.0.1:2379",
            );
        }

        match (&self.datastore_certfile, &self.datastore_keyfile) {
            (Some(_), None) => problems.add("datastore-certfile", "needs its key (--datastore-keyfile)"),
            (None, Some(_)) => {
                problems.add(
                    "datastore-keyfile",
                    "needs its certificate (--datastore-certfile)",
                );
            }
            _ => {}
        }

        Some(EtcdConfig {
            endpoints,
            ca_file: self.datastore_cafile.clone(),
            client_files: self
                .datastore_certfile
                .clone()
                .zip(self.datastore_keyfile.clone()),
            prefix: PREFIX.to_string(),
            resolve: Some(Arc::new(|host| {
                Box::pin(async move { Ok(resolve::lookup(&host).await?.collect()) })
            })),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_refuse_the_tokens_of_agents() {
        let agent_token = "639cf9bb99.7dc188d6783c10c42258b1a10342d11896befffd";
        assert!(is_agent_token(agent_token));
        assert!(is_agent_token(&format!("K10{}::{agent_token}", "ab".repeat(32))));

        for server_token in [
            "a-secret-of-our-own",
            "my.secret",
            "K10ab::server:0123456789abcdef",
        ] {
            assert!(!is_agent_token(server_token), "{server_token}");
        }
    }
}
