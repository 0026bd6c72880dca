//! `svcnet volume`. Agents move the directories, and the objects are written with the user's permissions, so
//! a node cannot give a volume to a claim.

mod binding;
mod listing;
mod restore;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;

use anyhow::{Context as _, bail, ensure};
use futures::StreamExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use svcnet_agent_api::{Agents, QueryError, query_local};
use svcnet_model::read::volume::{Phase, Volume};
use svcnet_runtime::reason;

use self::listing::Sources;
pub use self::listing::{Listed, Listing, State};
pub use self::restore::Restore;
use super::api::{self, NODES, VOLUMES};
use super::requests::{LIST, ListRequest, NodeListing, PURGE, PurgeRequest};
use super::storage_path::StoragePath;

const CONCURRENT_QUERIES_MAX: usize = 16;

/// Lists the volumes of `node` or of all nodes, which also search `dir`. Without access to the
/// PersistentVolumes, it lists those of `local_node`, which is a name and an operations port.
pub async fn list(
    agents: &Agents,
    node: Option<&str>,
    local_node: Option<(&str, SocketAddr)>,
    dir: Option<&StoragePath>,
) -> anyhow::Result<Listing> {
    let client = agents.client();
    let mut sources = Sources::default();
    let mut problems = Vec::new();
    let local_only = match (api::list(client, VOLUMES).await, local_node) {
        (Ok(_), _) => {
            let nodes = api::list(client, NODES).await.context("list the nodes")?;
            sources
                .nodes
                .extend(nodes.into_iter().filter_map(|node| node.metadata.name));
            None
        }
        (Err(error), Some((local, address))) if node.is_none_or(|node| node == local) => {
            problems.push(format!(
                "only the volumes of {local} are listed; run this on a server to see all, with their states: {}",
                reason(&error)
            ));
            sources.nodes.insert(local.to_string());
            Some(address)
        }
        (Err(error), _) => return Err(error).context("list the PersistentVolumes"),
    };
    if let Some(node) = node {
        ensure!(
            sources.nodes.contains(node),
            "there is no node {node:?}: see `kubectl get nodes`"
        );
    }

    // The state of a directory also depends on the other nodes.
    let request = &ListRequest {
        parents: Vec::from_iter(dir.map(|dir| dir.path().to_path_buf())),
    };
    let mut responses = futures::stream::iter(sources.nodes.clone())
        .map(|name| async move {
            (
                query::<NodeListing>(agents, local_only, &name, LIST, request).await,
                name,
            )
        })
        .buffered(CONCURRENT_QUERIES_MAX);
    while let Some((response, name)) = responses.next().await {
        match response {
            Ok(listing) => {
                problems.extend(
                    listing
                        .problems
                        .iter()
                        .map(|problem| format!("{name}: {problem}")),
                );
                sources.listings.insert(name, listing);
            }
            Err(error) if node == Some(&name) => return Err(error.into()),
            Err(error) => problems.push(error.to_string()),
        }
    }
    if sources.listings.is_empty()
        && let Some(problem) = problems.pop()
    {
        bail!(problem);
    }

    // The volumes are read after the directories, so that a new one does not appear to be orphaned.
    if local_only.is_none() {
        let volumes = api::list(client, VOLUMES)
            .await
            .context("list the PersistentVolumes")?;
        sources.volumes = Some(
            volumes
                .iter()
                .map(|volume| Volume::of(&volume.metadata, &volume.fields))
                .collect(),
        );
    }

    let mut volumes = sources.join();
    volumes.retain(|listed| node.is_none_or(|node| listed.node == node));
    Ok(Listing {
        volumes,
        problems,
        local_only,
    })
}

/// Deletes a volume permanently. Returns false if its agent is still deleting it.
pub async fn purge(
    agents: &Agents,
    listing: &Listing,
    listed: &Listed,
    is_forced: bool,
) -> anyhow::Result<bool> {
    let item = &listed.item;
    let state = listed.state.as_str();
    match listed.state {
        State::Trash | State::Purging => {}
        State::Released | State::Orphaned => {
            ensure!(
                is_forced,
                "the volume is {state}, and not in the trash. Add --force to delete it"
            );
            if let Some(observed) = api::volume_of(agents.client(), &item.path).await? {
                ensure!(
                    observed.volume.phase != Phase::Bound,
                    "the volume has a claim now"
                );
                api::delete(agents.client(), VOLUMES, &observed.metadata).await?;
            }
        }
        _ => bail!("its state is {state}, so a claim may still need it"),
    }

    let request = PurgeRequest {
        path: item.path.clone(),
        entry: item.is_in_trash.then(|| item.id.clone()),
    };
    Ok(query(agents, listing.local_only, &listed.node, PURGE, &request).await?)
}

async fn query<T: DeserializeOwned>(
    agents: &Agents,
    local: Option<SocketAddr>,
    node: &str,
    path: &str,
    request: &impl Serialize,
) -> Result<T, QueryError> {
    match local {
        Some(address) => query_local(node, address, path, request).await,
        None => agents.post(node, path, request).await,
    }
}
