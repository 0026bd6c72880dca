//! Gets an agent's kubeconfig: from an earlier join, or by joining.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use svcnet_files::PRIVATE;
use svcnet_runtime::backoff::Backoff;
use svcnet_runtime::join::{self, ClusterFacts, JoinToken, TokenScope, join_as};
use svcnet_runtime::{Component, HostId, reason, renew, servers};

use crate::join_token_removal::SERVER_TOKEN_ID;

/// The first retry delay. It is short, because the server may be starting at the same time.
const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// The settings with which an agent joins, and the files that it keeps.
pub struct Membership {
    /// The kubeconfig, which the user provides or the join writes.
    pub kubeconfig: PathBuf,
    /// The file with the settings that the cluster reported.
    pub facts: PathBuf,
    /// The server to join; none to use the existing kubeconfig.
    pub server: Option<String>,
    pub token: Option<JoinToken>,
    pub node: String,
}

/// The stored result of a join. A different CA or node name requires a new certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct JoinRecord {
    server: String,
    ca_hash: String,
    node: String,
    facts: ClusterFacts,
    /// The id of the token, and which nodes it admits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    token: Option<(String, TokenScope)>,
    /// The pinned server's address. The interface that routes to it is used to reach the other nodes, unless
    /// a flag chooses another one.
    #[serde(rename = "beside", default, skip_serializing_if = "Option::is_none")]
    pinned_server: Option<IpAddr>,
}

pub struct Member {
    pub facts: ClusterFacts,
    /// The id and scope of a token that the node no longer needs.
    pub unneeded_token: Option<(String, Option<TokenScope>)>,
    /// Whether the node has just joined, and was not a member of this cluster before.
    pub is_new: bool,
}

/// Makes sure that the kubeconfig exists. Only a node that has never joined waits for the server.
pub async fn establish(
    membership: &Membership,
    address: IpAddr,
    start: &Component,
) -> anyhow::Result<Option<Member>> {
    let mut previous = read(&membership.facts);
    if !membership.kubeconfig.exists() {
        previous = None;
    }

    let Some(server) = &membership.server else {
        return Ok(previous.map(|joined| joined.into_member(None)));
    };

    let host = HostId::this(Some(address));
    let Some(token) = &membership.token else {
        let Some(joined) = previous else { return Ok(None) };
        let joined = membership.reuse_certificate(server, joined)?;
        return Ok(Some(joined.into_member(None)));
    };

    let is_new = previous
        .as_ref()
        .is_none_or(|joined| joined.ca_hash != token.ca_hash());
    let joined = match previous {
        Some(joined) if !is_new && joined.node == membership.node => joined,
        _ => {
            let response = join_with_retries(membership, server, token, &host, start).await?;
            let member = membership.save(server, token, response)?.into_member(Some(token));
            return Ok(Some(Member { is_new, ..member }));
        }
    };

    let has_expired = renew::has_expired(&membership.kubeconfig);
    let last_token_id = joined.token.as_ref().map_or(SERVER_TOKEN_ID, |(id, _)| id);
    if !has_expired && last_token_id == token.id() {
        let joined = membership.update_servers(server, joined)?;
        return Ok(Some(joined.into_member(Some(token))));
    }

    // A new token requests a new certificate, for example after a revocation. The old one may still work,
    // even if it has expired by this host's clock.
    let response = if has_expired {
        join_with_retries(membership, server, token, &host, start).await
    } else {
        join_as(server, token, &membership.node, &host).await
    };

    match response {
        Ok(response) => {
            let joined = membership.save(server, token, response)?;
            Ok(Some(joined.into_member(Some(token))))
        }
        Err(error) => {
            let reason = reason(&error);
            tracing::warn!(
                reason,
                "cannot join with the token; keeping the existing certificate"
            );

            let joined = membership.update_servers(server, joined)?;
            // The next start tries again, unless the server refused the token permanently.
            let unneeded_token = if error.is_transient() { None } else { Some(token) };
            Ok(Some(joined.into_member(unneeded_token)))
        }
    }
}

/// Retries until the server admits the node.
async fn join_with_retries(
    membership: &Membership,
    server: &str,
    token: &JoinToken,
    host: &HostId,
    start: &Component,
) -> Result<join::Joined, join::JoinError> {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        match join_as(server, token, &membership.node, host).await {
            Ok(response) => return Ok(response),
            Err(error) if error.is_transient() => {
                let reason = reason(&error);
                start.not_ready(format!("waiting for {server} to join the cluster: {reason}"));
                if backoff.should_log(&reason) {
                    tracing::info!("waiting for {server} to join the cluster: {reason}");
                }
                tokio::time::sleep(backoff.next_jittered_delay()).await;
            }
            Err(error) => return Err(error),
        }
    }
}

impl Membership {
    #[deprecated(note = "renamed to `pinned_server`")]
    pub fn beside(&self) -> Option<IpAddr> {
        self.pinned_server()
    }

    #[deprecated(note = "renamed to `pin_server`")]
    pub fn stay_beside(&self, server: IpAddr) -> anyhow::Result<()> {
        self.pin_server(server)
    }

    /// The server address that determined this node's interface when it joined.
    pub fn pinned_server(&self) -> Option<IpAddr> {
        load(&self.facts)?.ok()?.pinned_server
    }

    /// Records `server`, so that all later starts choose the interface that routes to it.
    pub fn pin_server(&self, server: IpAddr) -> anyhow::Result<()> {
        let Some(Ok(mut joined)) = load(&self.facts) else {
            return Ok(());
        };

        joined.pinned_server = Some(server);
        joined.write(&self.facts)
    }

    /// Saves the result of a join.
    fn save(&self, server: &str, token: &JoinToken, response: join::Joined) -> anyhow::Result<JoinRecord> {
        response.write_kubeconfig(&self.kubeconfig, server)?;

        let ca_hash = token.ca_hash();
        let previous = load(&self.facts).and_then(Result::ok);
        if previous
            .as_ref()
            .is_some_and(|previous| previous.ca_hash != ca_hash)
        {
            servers::forget_discovered(&self.kubeconfig)
                .context("forget the servers of the former cluster")?;
        }

        let pinned_server = match previous {
            Some(previous) if previous.ca_hash == ca_hash => previous.pinned_server,
            _ => None,
        };
        let joined = JoinRecord {
            server: server.to_string(),
            pinned_server,
            ca_hash,
            node: self.node.clone(),
            facts: response.facts,
            token: response.token.map(|scope| (token.id().to_string(), scope)),
        };

        joined.write(&self.facts)?;
        tracing::info!(server, node = self.node, "joined the cluster");
        Ok(joined)
    }

    /// Continues with the node's existing certificate.
    fn reuse_certificate(&self, server: &str, joined: JoinRecord) -> anyhow::Result<JoinRecord> {
        let node = &self.node;
        if joined.node != *node {
            bail!(
                "this host joined as node {:?}, not {node:?}. `--node-name {}` keeps the old name and its \
                    pods' network. To join again, create a token on the server (svcnet token create --role \
                    join --node {node}) and pass it with --token-file",
                joined.node,
                joined.node
            );
        }

        // If the server refuses the certificate, that error has the remedy.
        if let Some(expiry) = renew::expired_at(&self.kubeconfig) {
            let today = jiff::Timestamp::now().strftime("%Y-%m-%d");
            tracing::warn!(
                "this host's clock says {today}, after the expiry of the node's certificate ({expiry}): \
                 using it anyway, because the server decides whether it is valid"
            );
        }

        self.update_servers(server, joined)
    }

    /// Updates the servers in the kubeconfig to those of the settings.
    fn update_servers(&self, server: &str, joined: JoinRecord) -> anyhow::Result<JoinRecord> {
        if joined.server == server {
            return Ok(joined);
        }

        renew::set_servers(&self.kubeconfig, server)?;
        let joined = JoinRecord {
            server: server.to_string(),
            ..joined
        };

        joined.write(&self.facts)?;
        Ok(joined)
    }
}

impl JoinRecord {
    fn into_member(self, unneeded_token: Option<&JoinToken>) -> Member {
        let unneeded_token = unneeded_token.map(|token| {
            let scope = match self.token {
                Some((id, scope)) if id == token.id() => Some(scope),
                _ => None,
            };
            (token.id().to_string(), scope)
        });

        Member {
            unneeded_token,
            facts: self.facts,
            is_new: false,
        }
    }

    fn write(&self, path: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        svcnet_files::replace(path, &text, PRIVATE).with_context(|| format!("write {}", path.display()))
    }
}

/// Returns the settings that the cluster reported when this node joined.
pub fn joined(data_dir: &Path) -> Option<ClusterFacts> {
    read(&facts_path(data_dir)).map(|joined| joined.facts)
}

pub fn facts_path(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/cluster.json")
}

fn load(path: &Path) -> Option<serde_json::Result<JoinRecord>> {
    let bytes = std::fs::read(path).ok()?;
    Some(serde_json::from_slice(&bytes))
}

/// A damaged file counts as missing: joining writes a new one.
fn read(path: &Path) -> Option<JoinRecord> {
    match load(path)? {
        Ok(joined) => Some(joined),
        Err(error) => {
            tracing::warn!(
                "{} is damaged ({error}): using the address ranges of this node's flags until it joins \
                 again, with a token from `svcnet token create --role join --node NAME`",
                path.display()
            );
            None
        }
    }
}
