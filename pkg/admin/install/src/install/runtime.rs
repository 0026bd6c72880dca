//! Selects the programs that svcnet provides to a host with a kubelet or etcd, and their source.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::bail;
use svcnet_host_kubelet::host_programs;
use svcnet_programs::{Choice, Component, Directory, Offer, Server, Set, SetId, Sources};

use super::etcd::Etcd;
use super::{InstallRequest, preflight};
use crate::host::settings::Settings;
use crate::host::{Host, Role, warn};

#[derive(Default)]
pub(super) struct Selection {
    /// The programs of svcnet's own set.
    pub(super) components: Vec<Component>,
    pub(super) set: Option<SetId>,
    /// The programs to download; `None` if no download is needed.
    pub(super) offer: Option<Offer>,
}

pub(super) fn has_managed_containerd() -> bool {
    Directory::standard().program("containerd").is_some()
}

pub(super) async fn select(
    host: &Host,
    request: &InstallRequest,
    settings: &Settings,
    with_kubelet: bool,
    etcd: Option<&Etcd>,
) -> anyhow::Result<Selection> {
    let current = Directory::standard().current()?;
    let provides_etcd = etcd.is_some_and(|etcd| etcd.is_provided);
    let has_etcd = Directory::standard().program("etcd").is_some();
    if !with_kubelet && !provides_etcd && !has_etcd {
        return Ok(Selection::default());
    }

    // A program stays with its owner: what svcnet provides is not replaced by a package that appears later,
    // and an upgrade does not replace the host's programs.
    let managed: BTreeSet<Component> = current.iter().flat_map(Set::components).collect();
    let mut desired = managed.clone();
    if request.with_kubelet {
        let missing =
            host_programs::missing_components(settings.path("kubelet-path"), settings.path("cri-socket"))
                .await?;
        desired.extend(missing);
    }

    if provides_etcd {
        desired.insert(Component::Etcd);
    } else {
        desired.remove(&Component::Etcd);
    }

    if desired.is_empty() {
        return Ok(Selection::default());
    }

    let components: Vec<Component> = desired.into_iter().collect();
    let mut sources = sources(host, request, settings).await?;
    if let Some(etcd) = etcd {
        sources = with_etcd(sources, etcd);
    }

    match sources.choose(&components, current.as_ref()).await {
        // A mirror, a bundle or a server may have another build.
        Ok(Choice::Fetch(offer))
            if offer.downloads(Component::Kubelet) && mirror(host, request).is_none() && !has_glibc() =>
        {
            bail!(
                "nothing was changed: Kubernetes' build of the kubelet needs glibc, which this host lacks. \
                 Install your distribution's kubelet first (Alpine: apk add kubelet)"
            )
        }
        Ok(Choice::Fetch(offer)) => Ok(Selection {
            components,
            set: Some(offer.id().clone()),
            offer: Some(offer),
        }),
        Ok(Choice::Keep { warning }) => {
            if let Some(warning) = warning {
                warn(warning);
            }
            Ok(keep_current(current.as_ref()))
        }
        Ok(choice) => bail!("unsupported choice of programs {choice:?}: nothing was changed"),
        // An offline host with its own kubelet and runtime runs containers without kubectl.
        Err(error)
            if managed.is_empty() && components == [Component::Kubectl] && request.bundle.is_none() =>
        {
            warn(format_args!("kubectl is not installed: {error:#}"));
            Ok(Selection::default())
        }
        Err(error) => Err(error.context("nothing was changed")),
    }
}

fn has_glibc() -> bool {
    let loaders = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];
    loaders.iter().any(|loader| Path::new(loader).exists())
}

fn with_etcd(sources: Sources, etcd: &Etcd) -> Sources {
    let mut sources = sources.with_etcd_members(etcd.members.clone());
    if let Some(reason) = &etcd.hold {
        sources = sources.with_etcd_hold(reason.clone());
    }
    if let Some(server) = &etcd.server {
        sources = sources.with_server(server.clone());
    }
    sources
}

fn keep_current(current: Option<&Set>) -> Selection {
    Selection {
        components: current.map(Set::components).unwrap_or_default(),
        set: current.map(|set| set.id().clone()),
        offer: None,
    }
}

/// The mirror of this request, or else of an earlier one.
pub(super) fn mirror(host: &Host, request: &InstallRequest) -> Option<String> {
    let recorded = host.record.as_ref().and_then(|record| record.mirror.clone());
    let mirror = request.mirror.clone().or(recorded)?;
    // An empty value selects the upstream sources again.
    if mirror.is_empty() { None } else { Some(mirror) }
}

async fn sources(host: &Host, request: &InstallRequest, settings: &Settings) -> anyhow::Result<Sources> {
    let mut sources = Sources::default();
    if let Some(bundle) = &request.bundle {
        sources = sources.with_bundle(bundle.clone());
    }
    if let Some(mirror) = mirror(host, request) {
        sources = sources.with_mirror(mirror);
    }
    if request.role == Role::Agent
        && let Some(server) = server(settings).await?
    {
        sources = sources.with_server(server);
    }

    Ok(sources)
}

/// The server that an agent has joined, or is about to join.
async fn server(settings: &Settings) -> anyhow::Result<Option<Server>> {
    // A token is only present for a first join, or for a new one.
    if let Some(url) = settings.get("server")
        && let Some(token) = settings.get("token")
    {
        return Server::with_token(url, token).await.map(Some);
    }

    let kubeconfig = settings.node_kubeconfig();
    if kubeconfig.exists() {
        // A kubeconfig of the user's own may belong to another Kubernetes.
        if settings.get("kubeconfig").is_some() {
            return Ok(None);
        }
        return Server::with_kubeconfig(&kubeconfig).await.map(Some);
    }

    match (settings.get("server"), preflight::token(settings)?) {
        (Some(url), Some(token)) => Server::with_token(url, &token).await.map(Some),
        _ => Ok(None),
    }
}
