//! Chooses where each component comes from: the bundle, else the server, else upstream.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};

use crate::bundle;
use crate::component::{Architecture, Component};
use crate::directory::Set;
use crate::etcd_version::EtcdVersion;
use crate::manifest::{Manifest, Release};
use crate::offer::{Offer, Origin, Part};
use crate::protocol::RuntimeOffer;
use crate::server::Server;
use crate::sink::write_error;
use crate::staging::StagingDir;
use crate::upstream::{Layout, Upstream};

const OFFLINE_REMEDY: &str = "check the network and HTTPS_PROXY, or use --runtime-mirror or --bundle";

#[derive(Debug, Clone, Default)]
pub struct Sources {
    bundle: Option<PathBuf>,
    server: Option<Server>,
    mirror: Option<String>,
    /// The versions of the members beside which etcd will run.
    etcd_members: Vec<EtcdVersion>,
    /// Why the installed etcd must not be replaced now.
    etcd_hold: Option<String>,
}

#[derive(Debug)]
#[non_exhaustive]
pub enum Choice {
    /// The current set stays. The warning explains why a newer one is not available.
    Keep {
        warning: Option<String>,
    },
    Fetch(Offer),
}

/// The components for which a bundle or a server has programs.
type OfferedReleases = BTreeMap<Component, OfferedRelease>;

struct OfferedRelease {
    origin: Origin,
    release: Release,
}

impl Sources {
    #[must_use]
    pub fn with_bundle(mut self, path: PathBuf) -> Self {
        self.bundle = Some(path);
        self
    }

    #[must_use]
    pub fn with_server(mut self, server: Server) -> Self {
        self.server = Some(server);
        self
    }

    /// Replaces upstream's servers. An empty URL means no mirror.
    #[must_use]
    pub fn with_mirror(mut self, url: String) -> Self {
        self.mirror = if url.trim().is_empty() { None } else { Some(url) };
        self
    }

    /// Skips the sources whose etcd cannot run beside members of these versions. A source may not know its
    /// version, so check that of the staged set too.
    #[must_use]
    pub fn with_etcd_members(mut self, versions: Vec<EtcdVersion>) -> Self {
        self.etcd_members = versions;
        self
    }

    /// Keeps the installed etcd, and warns with this reason if a source has another one.
    #[must_use]
    pub fn with_etcd_hold(mut self, reason: String) -> Self {
        self.etcd_hold = Some(reason);
        self
    }

    /// Decides whether the host needs a new set, without changing anything.
    ///
    /// An installed component stays, unless the bundle or the server offers other files. If neither offers
    /// it, it stays unless this binary pins another version than the one that installed it. It also stays if
    /// its source cannot be reached. An installed etcd that is not desired is left out of the next set.
    pub async fn choose(&self, desired: &[Component], current: Option<&Set>) -> anyhow::Result<Choice> {
        if desired.is_empty() {
            return Ok(Choice::Keep { warning: None });
        }

        let architecture = Architecture::host()?;
        let layout = Layout::new(architecture, self.mirror.as_deref())?;

        let mut offered = OfferedReleases::new();
        let mut remedy = OFFLINE_REMEDY.to_string();
        if let Some(path) = &self.bundle {
            offered = offered_by_bundle(path, architecture, desired)
                .with_context(|| format!("cannot use the bundle {}", path.display()))?;
            self.skip_refused_etcd(&mut offered, current);
        }

        let is_complete = desired.iter().all(|component| offered.contains_key(component));
        if !is_complete && let Some(server) = &self.server {
            match server.runtime(architecture).await {
                Ok(Some(offer)) => {
                    remedy = format!("put a bundle on the server as {}, {remedy}", offer.bundle_path);
                    for (component, release) in offered_by_server(server, &offer, desired) {
                        offered.entry(component).or_insert(release);
                    }
                    self.skip_refused_etcd(&mut offered, current);
                }
                Ok(None) => remedy = format!("upgrade the server, {remedy}"),
                Err(error) if installed_parts(current, desired).is_some() => {
                    return Ok(keep_with_warning(&error));
                }
                Err(error) => return Err(error),
            }
        }

        // Only etcd can be missing from a bundle, as in those of earlier releases.
        if self.bundle.is_some() {
            remedy = format!("the bundle has no usable etcd; {remedy}");
        }

        let (mut parts, mut remaining) = assign_sources(desired, current, &offered);
        if remaining.contains(&Component::Etcd)
            && let Err(error) = self.check_etcd(Some(Component::Etcd.pinned_version()), current)
        {
            let Some(kept) = installed_parts(current, &[Component::Etcd]) else {
                bail!(
                    "{error}; install the cluster's version of etcd on this host, or use a --bundle with it"
                );
            };
            eprintln!("warning: the installed etcd stays: {error}");
            remaining.retain(|component| *component != Component::Etcd);
            parts.extend(kept);
        }

        let mut failure = None;
        match upstream_parts(layout, &remaining).await {
            Ok(upstream) => parts.extend(upstream),
            Err(error) => {
                let names: Vec<&str> = remaining.iter().map(|component| component.name()).collect();
                let error = anyhow!("cannot obtain {}: {error:#}; {remedy}", names.join(", "));
                let Some(kept) = installed_parts(current, &remaining) else {
                    return Err(error);
                };
                parts.extend(kept);
                failure = Some(error);
            }
        }

        let has_unused_etcd = !desired.contains(&Component::Etcd) && installed_etcd(current).is_some();
        if parts.values().all(Part::is_installed) && !has_unused_etcd {
            return Ok(match failure {
                Some(error) => keep_with_warning(&error),
                None => Choice::Keep { warning: None },
            });
        }

        if let Some(error) = failure {
            eprintln!("warning: some installed programs stay: {error}");
        }
        Ok(Choice::Fetch(Offer::new(architecture, parts)))
    }

    /// Removes the offer of an etcd that may not be installed, so that the next source is tried.
    fn skip_refused_etcd(&self, offered: &mut OfferedReleases, current: Option<&Set>) {
        let Some(OfferedRelease { release, .. }) = offered.get(&Component::Etcd) else {
            return;
        };
        if installed_etcd(current).is_some_and(|installed| installed.programs == release.programs) {
            return;
        }

        if let Err(error) = self.check_etcd(release.version.as_deref(), current) {
            eprintln!("warning: the offered etcd is not installed: {error}");
            offered.remove(&Component::Etcd);
        }
    }

    /// Fails if an etcd that announces this version may not be installed.
    fn check_etcd(&self, version: Option<&str>, current: Option<&Set>) -> anyhow::Result<()> {
        if let Some(reason) = &self.etcd_hold
            && installed_etcd(current).is_some()
        {
            bail!("{reason}");
        }

        match version.map(str::parse::<EtcdVersion>) {
            Some(Ok(version)) => version.check(&self.etcd_members),
            Some(Err(_)) | None => Ok(()),
        }
    }
}

/// The URLs of upstream's release files or of their copies on a mirror, each followed by its checksum file.
pub fn release_urls(architecture: Architecture, mirror: Option<&str>) -> anyhow::Result<Vec<String>> {
    let layout = Layout::new(architecture, mirror)?;

    let mut urls = Vec::new();
    for component in Component::KNOWN {
        let location = layout.locate(component);
        urls.push(location.url);
        urls.push(location.checksum_url);
    }
    Ok(urls)
}

/// Downloads and verifies all components, and writes them to a bundle. It runs none of them, so it works for
/// any architecture. A failure leaves an existing file as it was.
pub async fn write_bundle(
    path: &Path,
    architecture: Architecture,
    mirror: Option<&str>,
) -> anyhow::Result<()> {
    let layout = Layout::new(architecture, mirror)?;
    // The bundle is renamed into place, which would replace a device or a link such as /dev/stdout.
    ensure!(
        path.symlink_metadata()
            .ok()
            .is_none_or(|existing| existing.is_file()),
        "{} is not a regular file; give the name of one",
        path.display()
    );

    let has_content = svcnet_files::if_found(path.metadata())?.is_some_and(|existing| existing.len() > 0);
    ensure!(
        !has_content || bundle::is_bundle(path),
        "{} already exists, and is not a bundle: choose another name, or remove it",
        path.display()
    );

    let parts = upstream_parts(layout, &Component::KNOWN)
        .await
        .map_err(|error| anyhow!("{error:#}; check the network, HTTPS_PROXY and --runtime-mirror"))?;

    let mut staging = StagingDir::next_to(path)?;
    let fetched = Offer::new(architecture, parts).fetch(staging.path()).await;

    let mut manifest = Manifest::new(architecture);
    for (component, release) in staging.finish_downloads(fetched)? {
        manifest.insert(component, release);
    }

    let notice = format!(
        "These programs are not part of svcnet. Kubernetes, containerd, runc and etcd are licensed under\n\
         the Apache License 2.0. Their static binaries also contain libraries under other licences, such\n\
         as libseccomp (LGPL-2.1) in runc. The projects publish the sources and licences with these\n\
         releases:\n\n{}\n",
        release_urls(architecture, None)?.join("\n")
    );

    let temp_path = staging.path().join(bundle::file_name(architecture));
    bundle::write(&temp_path, &manifest, &notice, staging.path())
        .and_then(|()| svcnet_files::rename(&temp_path, path))
        .map_err(|error| write_error(path, &error))
}

fn keep_with_warning(error: &anyhow::Error) -> Choice {
    let warning = Some(format!("the installed programs stay: {error:#}"));
    Choice::Keep { warning }
}

fn offered_by_bundle(
    path: &Path,
    architecture: Architecture,
    desired: &[Component],
) -> anyhow::Result<OfferedReleases> {
    let manifest = bundle::read_manifest(path, architecture)?;
    let mut offered = OfferedReleases::new();
    for &component in desired {
        if let Some(release) = manifest.get(component) {
            let origin = Origin::Bundle(path.to_path_buf());
            offered.insert(component, OfferedRelease { origin, release });
        } else if component != Component::Etcd {
            bail!("it lacks {component}; `svcnet bundle` creates a complete one");
        }
    }
    Ok(offered)
}

fn offered_by_server(server: &Server, offer: &RuntimeOffer, desired: &[Component]) -> OfferedReleases {
    let mut offered = OfferedReleases::new();
    for &component in desired {
        if let Some(release) = offer.programs.get(component) {
            let origin = Origin::Server(server.clone(), offer.bundle_path.clone());
            offered.insert(component, OfferedRelease { origin, release });
        } else if let Some(release) = offer.bundled.get(component) {
            let origin = Origin::ServerBundle(server.clone());
            offered.insert(component, OfferedRelease { origin, release });
        }
    }
    offered
}

/// Returns the parts that the current set, the bundle or the server provides, and the remaining components.
fn assign_sources(
    desired: &[Component],
    current: Option<&Set>,
    offered: &OfferedReleases,
) -> (BTreeMap<Component, Part>, Vec<Component>) {
    let mut parts = BTreeMap::new();
    let mut remaining = Vec::new();
    for &component in desired {
        let offer = offered.get(&component);
        let is_up_to_date = match (current.and_then(|set| set.release(component)), offer) {
            (Some(observed), Some(offer)) => observed.programs == offer.release.programs,
            (Some(observed), None) => observed.pinned.as_deref() == Some(component.pinned_version()),
            (None, _) => false,
        };

        if is_up_to_date && let Some(kept) = installed_parts(current, &[component]) {
            parts.extend(kept);
        } else if let Some(OfferedRelease { origin, release }) = offer {
            parts.insert(component, Part::Listed(origin.clone(), release.clone()));
        } else {
            remaining.push(component);
        }
    }
    (parts, remaining)
}

/// The parts that carry these components over from the current set, if it has all of them.
fn installed_parts(current: Option<&Set>, components: &[Component]) -> Option<BTreeMap<Component, Part>> {
    let set = current?;
    let mut parts = BTreeMap::new();
    for &component in components {
        let part = Part::installed(set, component)?;
        parts.insert(component, part);
    }
    Some(parts)
}

fn installed_etcd(current: Option<&Set>) -> Option<&Release> {
    current?.release(Component::Etcd)
}

/// Downloads the checksums of these components' release files.
async fn upstream_parts(
    layout: Layout,
    components: &[Component],
) -> anyhow::Result<BTreeMap<Component, Part>> {
    let mut parts = BTreeMap::new();
    if components.is_empty() {
        return Ok(parts);
    }

    let upstream = Upstream::new(layout)?;
    for &component in components {
        let checksum = upstream.checksum(component).await?;
        parts.insert(component, Part::Upstream(upstream.clone(), checksum));
    }
    Ok(parts)
}
