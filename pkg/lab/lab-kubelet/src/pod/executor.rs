//! Executes the planned operations of a pod on a lab's node. It makes no lifecycle decisions.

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
use svcnet_model::read::{pod, volume};
use svcnet_netlink::netns::{self, NetNs};
use svcnet_runtime::WholeObject;

use super::api;
use super::environment::PodContext;
use super::error::PodError;
use super::files::PodFiles;
use super::payload;
use super::shared::Shared;
use super::sources::{PodSources, Sources};
use super::state::saturating_add;
use super::status_types::PodStatus;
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
    pub(crate) async fn write_volumes(self) -> Result<Option<Timestamp>, PodError> {
        let sources = self.sources.all().await;

        let mut tokens = Tokens::new();
        let mut renewal = None;
        for token in volumes::tokens_needed(&self.view.spec.volumes) {
            let (text, renew_at) = self
                .token(token)
                .await
                .map_err(|error| PodError::new(format!("{error:#}")))?;
            tokens.insert(token.clone(), text);
            renewal = Some(renewal.map_or(renew_at, |earliest: Timestamp| earliest.min(renew_at)));
        }

        for volume in &self.view.spec.volumes {
            self.write_volume(volume, &sources, &tokens)
                .await
                .map_err(|message| {
                    PodError::new(format!(
                        "MountVolume.SetUp failed for volume {:?} : {message}",
                        volume.name
                    ))
                })?;
        }

        Ok(renewal)
    }

    async fn write_volume(
        &self,
        volume: &Volume,
        sources: &Sources,
        tokens: &Tokens,
    ) -> Result<(), PodError> {
        let dir = self.files.volume(&volume.name);
        let group = self.view.spec.security_context.fs_group;
        if let Some(files) = volumes::files(volume, &self.context(sources), tokens)? {
            return blocking(move || payload::write(&dir, &files, group, Timestamp::now()))
                .await
                .map_err(PodError::new);
        }

        if volume.empty_dir.is_some() {
            return ConfinedPath::open(Path::new("/"), &dir, Some(VOLUME_MODE))
                .map(drop)
                .map_err(PodError::new);
        }

        if let Some(path) = &volume.host_path {
            return self.open_node_path(&path.path, &path.type_).map(drop);
        }

        if volume.has_claim() {
            // A volume stays mounted even if its claim or PersistentVolume is deleted.
            if self.files.claim(&volume.name).exists() {
                return Ok(());
            }

            let path = self.claimed_path(volume).await?;
            ConfinedPath::open(&self.shared.node_dir, &path, Some(VOLUME_MODE)).map_err(PodError::new)?;
            return super::files::write_in_place(
                &self.files.claim(&volume.name),
                &path.display().to_string(),
            )
            .map_err(PodError::new);
        }

        Err(PodError::new("lab nodes do not support this volume type"))
    }

    /// Opens a `hostPath`. It is confined to a directory of the lab's node, because pods must not reach the
    /// files of the machine.
    pub(crate) fn open_node_path(&self, path: &str, type_: &str) -> Result<ConfinedPath, PodError> {
        let create = match type_ {
            "" | "DirectoryOrCreate" => Some(HOST_PATH_MODE),
            "Directory" | "File" => None,
            "FileOrCreate" => {
                let path = Path::new(path);
                let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
                    return Err(PodError::new(format!("{} is not a file", path.display())));
                };
                ConfinedPath::open(&self.shared.node_dir, parent, Some(HOST_PATH_MODE))
                    .and_then(|parent| parent.create_file(name))
                    .map_err(PodError::new)?;
                None
            }
            other => {
                return Err(PodError::new(format!(
                    "hostPath {path}: lab nodes do not support the type {other}"
                )));
            }
        };

        ConfinedPath::open(&self.shared.node_dir, Path::new(path), create)
            .map_err(|error| PodError::new(format!("hostPath type check failed: {path}: {error}")))
    }

    /// The directory of a PersistentVolumeClaim. Fails if it is on another node: creating it here would split
    /// the claim's data.
    async fn claimed_path(&self, source: &Volume) -> Result<PathBuf, PodError> {
        let namespace = &self.view.key.namespace;
        let pod_name = &self.view.key.name;
        let claim = match &source.persistent_volume_claim {
            Some(named) => named.claim_name.clone(),
            None => pod::ephemeral_claim_name(pod_name, &source.name),
        };
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
        let deadline = tokio::time::Instant::now() + BINDING_TIMEOUT;

        let bound = loop {
            let object = self.get(&path, &claim).await?;
            let observed = volume::Claim::of(&object.metadata, &object.fields);
            if source.ephemeral.is_some() && observed.controller_uid.as_ref() != Some(&self.view.uid) {
                return Err(PodError::new(format!(
                    "PVC {namespace}/{claim} was not created for pod {namespace}/{pod_name} (pod is not \
                     owner)"
                )));
            }
            // Its protection may already have been removed, before this pod had a node.
            if observed.is_terminating {
                return Err(PodError::new(format!(
                    "error processing PVC {namespace}/{claim}: PVC is being deleted"
                )));
            }

            // Anyone can name a volume in a claim; only the binder sets the phase.
            if observed.phase == volume::Phase::Bound {
                break observed;
            }

            if tokio::time::Instant::now() > deadline {
                return Err(PodError::new(format!(
                    "persistentvolumeclaim {claim:?} is not bound"
                )));
            }
            tokio::time::sleep(BINDING_POLL).await;
        };

        let name = &bound.volume_name;
        let object = self.get("/api/v1/persistentvolumes", name).await?;
        let volume = volume::Volume::of(&object.metadata, &object.fields);
        if !volume.is_for(&bound) {
            return Err(PodError::new(format!(
                "persistentvolume {name:?} is not bound to the claim {claim:?}"
            )));
        }

        let node = &self.shared.node;
        let labels = self.get("/api/v1/nodes", node).await?.metadata.labels;
        if !volume.is_reachable_from(node, &labels.unwrap_or_default()) {
            return Err(PodError::new(format!(
                "NodeAffinity check failed: node {node} does not match spec.nodeAffinity of \
                 persistentvolume {name:?}. Recreate the pod without spec.nodeName"
            )));
        }

        volume.path.map(PathBuf::from).ok_or_else(|| {
            PodError::new(format!(
                "persistentvolume {name:?} cannot be mounted: a lab supports only hostPath, local and \
                 local-path volumes, not CSI"
            ))
        })
    }

    async fn get(&self, path: &str, name: &str) -> Result<WholeObject, PodError> {
        let request = Request::new(path)
            .get(name, &GetParams::default())
            .map_err(PodError::new)?;
        self.shared
            .client
            .request(request)
            .await
            .map_err(|error| PodError::new(svcnet_runtime::reason(&error)))
    }

    /// Requests a token for the pod's ServiceAccount. Also returns when to renew it.
    async fn token(&self, projection: &TokenFile) -> anyhow::Result<(String, Timestamp)> {
        let PodView { key, uid, spec, .. } = &*self.view;
        let account = match spec.service_account_name.as_str() {
            "" => "default",
            account => account,
        };

        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "name": key.name,
            "uid": uid,
        });
        let body = match projection.audience.as_str() {
            "" => json!({
                "spec": {
                    "expirationSeconds": projection.expiration_seconds,
                    "boundObjectRef": pod,
                },
            }),
            audience => json!({
                "spec": {
                    "expirationSeconds": projection.expiration_seconds,
                    "boundObjectRef": pod,
                    "audiences": [audience],
                },
            }),
        };

        let path = format!(
            "/api/v1/namespaces/{}/serviceaccounts/{account}/token",
            key.namespace
        );
        let request = Request::new(path).create(&PostParams::default(), serde_json::to_vec(&body)?)?;
        let issued: IssuedToken = self
            .shared
            .client
            .request(request)
            .await
            .with_context(|| format!("get a token of the ServiceAccount {account}"))?;

        // The kubelet renews a token after 80 % of its lifetime, or after a day.
        let now = Timestamp::now();
        let delay = issued.status.expiration_timestamp.duration_since(now).as_secs() * 4 / 5;
        let renewal = saturating_add(now, SignedDuration::from_secs(delay.clamp(60, 24 * 3600)));
        Ok((issued.status.token, renewal))
    }

    fn attachment(&self) -> Attachment {
        let PodView { key, uid, spec, .. } = &*self.view;
        let ports: Vec<Value> = spec
            .containers
            .iter()
            .flat_map(|container| &container.ports)
            .filter(|port| port.host_port > 0)
            .map(|port| {
                json!({
                    "hostPort": port.host_port,
                    "containerPort": port.container_port,
                    "hostIP": port.host_ip,
                    "protocol": port.protocol.to_lowercase(),
                })
            })
            .collect();

        Attachment {
            netns: self.shared.netns(&self.view),
            container_id: uid.replace('-', ""),
            namespace: key.namespace.clone(),
            pod: key.name.clone(),
            uid: uid.clone(),
            runtime_config: json!({
                "portMappings": ports,
                // Indicates to the daemon that the Pod object exists, so that it does not create another.
                "io.kubernetes.cri.pod-annotations": {"kubernetes.io/config.source": "api"},
            }),
        }
    }

    /// Connects the pod and returns its addresses.
    pub(crate) async fn connect(self) -> Result<Vec<IpAddr>, PodError> {
        if self.view.spec.host_network {
            return Ok(self.shared.config.node_ips.clone());
        }

        let attachment = self.attachment();
        let run_dir = self.shared.run_dir.clone();
        blocking(move || connect(&attachment, &run_dir))
            .await
            .map_err(|error| PodError::new(format!("Failed to create pod sandbox: {error:#}")))
    }

    pub(crate) async fn disconnect(self) -> Result<(), PodError> {
        if self.view.spec.host_network {
            return Ok(());
        }

        let attachment = self.attachment();
        let run_dir = self.shared.run_dir.clone();
        blocking(move || cni::disconnect(&attachment, &run_dir))
            .await
            .map_err(|error| PodError::new(format!("error killing pod: {error:#}")))
    }

    /// Deletes the pod's files and its terminating object. `final_status` is a status that the API server
    /// does not have yet.
    pub(crate) async fn remove(self, final_status: Option<PodStatus>) -> Result<(), PodError> {
        if let Some(status) = final_status
            && let Err(error) = api::write_status(&self.shared.client, &self.view, &status).await
        {
            tracing::debug!(%error, "cannot write the last status of a pod");
        }

        let PodView { key, uid, .. } = &*self.view;
        self.shared
            .runtime
            .remove_pod(uid)
            .await
            .map_err(|error| PodError::new(format!("error killing pod: {error:#}")))?;
        api::delete_pod(&self.shared.client, &key.namespace, &key.name, uid)
            .await
            .map_err(|error| PodError::new(svcnet_runtime::reason(&error)))?;

        let files = self.files.clone();
        blocking(move || files.remove())
            .await
            .map_err(|error| PodError::new(format!("delete the files of the pod: {error}")))
    }
}

pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match svcnet_runtime::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}

fn connect(attachment: &Attachment, run_dir: &Path) -> anyhow::Result<Vec<IpAddr>> {
    let netns = match NetNs::create(&attachment.netns) {
        Err(netns::Error::Exists(_)) => {
            // A killed agent or an earlier attempt has left the namespace behind.
            cni::disconnect(attachment, run_dir)?;
            NetNs::create(&attachment.netns)?
        }
        created => created?,
    };

    let deadline = Instant::now() + AGENT_TIMEOUT;
    let added = cni::connect(&netns, attachment, run_dir, || Instant::now() < deadline)?;
    Ok(added.addresses())
}
