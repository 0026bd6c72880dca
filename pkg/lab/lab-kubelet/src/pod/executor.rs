//! Executes the planned operations of a pod on a lab's node. It makes no lifecycle decisions.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use jiff::{SignedDuration, Timestamp};
use kube::api::{GetParams, PostParams};
use kube::core::Request;
use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::read::volume;
use svcnet_netlink::netns::{self, NetNs};
use svcnet_runtime::WholeObject;

use super::api;
use super::environment::PodContext;
use super::files::PodFiles;
use super::payload;
use super::shared::Shared;
use super::sources::{PodSources, Sources};
use super::state::later;
use super::view::{PodView, TokenFile, Volume};
use super::volumes::{self, Tokens};
use crate::cni::{self, Attachment};
use crate::confined_path::ConfinedPath;

/// Any user may write to a volume.
const VOLUME_MODE: u32 = 0o777;
/// The mode of the directories that a kubelet creates for `hostPath`.
const HOST_PATH_MODE: u32 = 0o755;
/// How long to wait until a PersistentVolumeClaim is bound, which happens once its pod has a node.
const BINDING_TIMEOUT: Duration = Duration::from_secs(10);
const BINDING_POLL: Duration = Duration::from_millis(100);
/// How long to wait for an agent that is starting.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// The inputs of one operation.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) shared: Arc<Shared>,
    pub(crate) view: Arc<PodView>,
    pub(crate) files: PodFiles,
    pub(crate) sources: PodSources,
    pub(crate) addresses: Vec<IpAddr>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct IssuedToken {
    status: TokenStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TokenStatus {
    token: String,
    expiration_timestamp: Timestamp,
}

impl Executor {
    pub(crate) fn context<'a>(&'a self, sources: &'a Sources) -> PodContext<'a> {
        PodContext {
            view: &self.view,
            pod_ips: &self.addresses,
            node_ips: &self.shared.config.node_ips,
            capacity: self.shared.config.capacity,
            sources,
        }
    }

    /// Creates the volumes, or updates their files. Returns when the first token has to be renewed.
    pub(crate) async fn write_volumes(self) -> Result<Option<Timestamp>, String> {
        let sources = self.sources.all().await;
        let (mut tokens, mut renewal) = (Tokens::new(), None);
        for token in volumes::tokens_needed(&self.view.spec.volumes) {
            let (text, at) = self.token(token).await.map_err(|error| format!("{error:#}"))?;
            tokens.insert(token.clone(), text);
            renewal = Some(renewal.map_or(at, |first: Timestamp| first.min(at)));
        }
        for volume in &self.view.spec.volumes {
            let written = self.write_volume(volume, &sources, &tokens).await;
            written
                .map_err(|why| format!("MountVolume.SetUp failed for volume {:?} : {why}", volume.name))?;
        }
        Ok(renewal)
    }

    async fn write_volume(&self, volume: &Volume, sources: &Sources, tokens: &Tokens) -> Result<(), String> {
        let dir = self.files.volume(&volume.name);
        let text = |error: io::Error| error.to_string();
        let group = self.view.spec.security_context.fs_group;
        if let Some(files) = volumes::files(volume, &self.context(sources), tokens)? {
            let write = move || payload::write(&dir, &files, group, Timestamp::now());
            return blocking(write).await.map_err(text);
        }
        if volume.empty_dir.is_some() {
            return ConfinedPath::open(Path::new("/"), &dir, Some(VOLUME_MODE))
                .map(drop)
                .map_err(text);
        }
        if let Some(path) = &volume.host_path {
            return self.open_node_path(&path.path, &path.type_).map(drop);
        }
        if let Some(claim) = &volume.persistent_volume_claim {
            // A mounted volume stays, whatever happens to its objects.
            if self.files.claim(&volume.name).exists() {
                return Ok(());
            }
            let path = self.claimed_path(&claim.claim_name).await?;
            let opened = ConfinedPath::open(&self.shared.node_dir, &path, Some(VOLUME_MODE)).map_err(text)?;
            drop(opened);
            return super::files::write_shared(&self.files.claim(&volume.name), &path.display().to_string())
                .map_err(text);
        }
        Err("lab nodes do not support this volume type".to_string())
    }

    /// Opens a `hostPath`. It is confined to a directory of the lab's node, because pods must not reach the
    /// files of the machine.
    pub(crate) fn open_node_path(&self, path: &str, type_: &str) -> Result<ConfinedPath, String> {
        let create = match type_ {
            "" | "DirectoryOrCreate" => Some(HOST_PATH_MODE),
            "Directory" | "File" => None,
            "FileOrCreate" => {
                let path = Path::new(path);
                let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
                    return Err(format!("{} is not a file", path.display()));
                };
                let parent = ConfinedPath::open(&self.shared.node_dir, parent, Some(HOST_PATH_MODE));
                let parent = parent.map_err(|error| error.to_string())?;
                parent.create_file(name).map_err(|error| error.to_string())?;
                None
            }
            other => {
                return Err(format!(
                    "hostPath {path}: lab nodes do not support the type {other}"
                ));
            }
        };
        let opened = ConfinedPath::open(&self.shared.node_dir, Path::new(path), create);
        opened.map_err(|error| format!("hostPath type check failed: {path}: {error}"))
    }

    /// The directory of a PersistentVolumeClaim. Fails if it is on another node: creating it here would split
    /// the claim's data.
    async fn claimed_path(&self, claim: &str) -> Result<PathBuf, String> {
        let namespace = &self.view.key.namespace;
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
        let deadline = tokio::time::Instant::now() + BINDING_TIMEOUT;
        let bound = loop {
            let object = self.get(&path, claim).await?;
            let found = volume::Claim::of(&object.metadata, &object.fields);
            // Anyone can name a volume in a claim; only the binder sets the phase.
            if found.phase == volume::Phase::Bound {
                break found;
            }
            if tokio::time::Instant::now() > deadline {
                return Err(format!("persistentvolumeclaim {claim:?} is not bound"));
            }
            tokio::time::sleep(BINDING_POLL).await;
        };

        let (name, node) = (&bound.volume_name, &self.shared.node);
        let object = self.get("/api/v1/persistentvolumes", name).await?;
        let volume = volume::Volume::of(&object.metadata, &object.fields);
        if !volume.is_for(&bound) {
            return Err(format!(
                "persistentvolume {name:?} is not bound to the claim {claim:?}"
            ));
        }
        let labels = self.get("/api/v1/nodes", node).await?.metadata.labels;
        if !volume.is_reachable_from(node, &labels.unwrap_or_default()) {
            return Err(format!(
                "NodeAffinity check failed: node {node} does not match spec.nodeAffinity of persistentvolume {name:?}. Recreate the pod \
                 without spec.nodeName"
            ));
        }

        let path = volume.path.map(PathBuf::from);
        path.ok_or_else(|| format!("persistentvolume {name:?} is not a directory of a node"))
    }

    async fn get(&self, path: &str, name: &str) -> Result<WholeObject, String> {
        let request = Request::new(path).get(name, &GetParams::default());
        let request = request.map_err(|error| error.to_string())?;
        let found = self.shared.client.request::<WholeObject>(request).await;
        found.map_err(|error| svcnet_runtime::reason(&error))
    }

    /// Requests a token for the pod's ServiceAccount. Also returns when to renew it.
    async fn token(&self, of: &TokenFile) -> anyhow::Result<(String, Timestamp)> {
        let PodView { key, uid, spec, .. } = &*self.view;
        let account = match spec.service_account_name.as_str() {
            "" => "default",
            account => account,
        };
        let mut wanted = json!({"spec": {
            "expirationSeconds": of.expiration_seconds,
            "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": key.name, "uid": uid},
        }});
        if !of.audience.is_empty() {
            wanted["spec"]["audiences"] = json!([of.audience]);
        }
        let path = format!(
            "/api/v1/namespaces/{}/serviceaccounts/{account}/token",
            key.namespace
        );
        let request = Request::new(path).create(&PostParams::default(), serde_json::to_vec(&wanted)?)?;
        let issued: IssuedToken = self
            .shared
            .client
            .request(request)
            .await
            .with_context(|| format!("get a token of the ServiceAccount {account}"))?;
        // The kubelet renews a token after 80 % of its lifetime, or after a day.
        let (now, end) = (Timestamp::now(), issued.status.expiration_timestamp);
        let lasts = end.duration_since(now).as_secs() * 4 / 5;
        let renewal = later(now, SignedDuration::from_secs(lasts.clamp(60, 24 * 3600)));
        Ok((issued.status.token, renewal))
    }

    fn attachment(&self) -> Attachment {
        let PodView { key, uid, spec, .. } = &*self.view;
        let ports = spec.containers.iter().flat_map(|container| &container.ports);
        let ports = ports.filter(|port| port.host_port > 0).map(|port| {
            json!({
                "hostPort": port.host_port, "containerPort": port.container_port, "hostIP": port.host_ip,
                "protocol": port.protocol.to_lowercase(),
            })
        });
        Attachment {
            netns: self.shared.netns(&self.view),
            container_id: uid.replace('-', ""),
            namespace: key.namespace.clone(),
            pod: key.name.clone(),
            uid: uid.clone(),
            runtime_config: json!({
                "portMappings": ports.collect::<Vec<Value>>(),
                // Tells the daemon that the pod's object exists, and that it must not create another.
                "io.kubernetes.cri.pod-annotations": {"kubernetes.io/config.source": "api"},
            }),
        }
    }

    /// Connects the pod and returns its addresses.
    pub(crate) async fn connect(self) -> Result<Vec<IpAddr>, String> {
        if self.view.spec.host_network {
            return Ok(self.shared.config.node_ips.clone());
        }
        let (attachment, run_dir) = (self.attachment(), self.shared.run_dir.clone());
        let connected = blocking(move || connect(&attachment, &run_dir)).await;
        connected.map_err(|error| format!("Failed to create pod sandbox: {error:#}"))
    }

    pub(crate) async fn disconnect(self) -> Result<(), String> {
        if self.view.spec.host_network {
            return Ok(());
        }
        let (attachment, run_dir) = (self.attachment(), self.shared.run_dir.clone());
        let disconnected = blocking(move || cni::disconnect(&attachment, &run_dir)).await;
        disconnected.map_err(|error| format!("error killing pod: {error:#}"))
    }

    /// Deletes the pod's files and its terminating object. `last` is a status that the API server does not
    /// have yet.
    pub(crate) async fn remove(self, last: Option<Value>) -> Result<(), String> {
        if let Some(status) = last
            && let Err(error) = api::write_status(&self.shared.client, &self.view, &status).await
        {
            tracing::debug!(%error, "cannot write the last status of a pod");
        }
        let removed = self.shared.runtime.remove_pod(&self.view.uid).await;
        removed.map_err(|error| format!("error killing pod: {error:#}"))?;
        let PodView { key, uid, .. } = &*self.view;
        let deleted = api::delete_pod(&self.shared.client, &key.namespace, &key.name, uid).await;
        deleted.map_err(|error| svcnet_runtime::reason(&error))?;

        let files = self.files.clone();
        let removed = blocking(move || files.remove()).await;
        removed.map_err(|error| format!("delete the files of the pod: {error}"))
    }
}

pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match svcnet_runtime::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}

fn connect(attachment: &Attachment, run_dir: &Path) -> anyhow::Result<Vec<IpAddr>> {
    let netns = match NetNs::create(&attachment.netns) {
        Err(netns::Error::Exists(_)) => {
            // Left behind by a killed agent or an earlier attempt.
            cni::disconnect(attachment, run_dir)?;
            NetNs::create(&attachment.netns)?
        }
        created => created?,
    };

    let deadline = Instant::now() + AGENT_TIMEOUT;
    Ok(cni::connect(&netns, attachment, run_dir, || Instant::now() < deadline)?.addresses())
}
