//! Fetches the selected programs, and stages them as a set.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};

use crate::checksum::{Checksum, Fingerprint};
use crate::component::{Architecture, Component};
use crate::directory::{Directory, Set, SetId};
use crate::manifest::{self, Manifest, Release};
use crate::server::Server;
use crate::sink::{self, EXECUTABLE, set_mode, write_error};
use crate::staging::StagingDir;
use crate::upstream::Upstream;
use crate::{bundle, probe};

/// A set of programs that can be staged.
#[derive(Debug, Clone)]
pub struct Offer {
    id: SetId,
    architecture: Architecture,
    parts: BTreeMap<Component, Part>,
}

/// The source of one component.
#[derive(Debug, Clone)]
pub(crate) enum Part {
    /// Programs whose checksums are known in advance.
    Listed(Origin, Release),
    /// A release file, with its published checksum.
    Upstream(Upstream, Checksum),
}

#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// The directory of the current set.
    Installed(PathBuf),
    Bundle(PathBuf),
    /// Single programs of a server, and the path at which a bundle would replace those of its distribution.
    Server(Server, String),
    ServerBundle(Server),
}

/// The programs to take from one bundle.
#[derive(Default)]
struct BundledPrograms<'a> {
    origin: Option<&'a Origin>,
    programs: BTreeMap<String, Fingerprint>,
}

impl Offer {
    pub(crate) fn new(architecture: Architecture, parts: BTreeMap<Component, Part>) -> Self {
        let mut description = String::new();
        for (component, part) in &parts {
            let checksum = match part {
                Part::Listed(_, release) => release.digest(),
                Part::Upstream(_, checksum) => checksum.clone(),
            };
            description += &format!("{component} {} {checksum}\n", part.pinned_version(*component));
        }

        Self {
            id: SetId::of(&description),
            architecture,
            parts,
        }
    }

    /// The programs of the set `runtime`, with the etcd of the set `etcd`. Staging it downloads nothing.
    pub fn combine(runtime: Option<&Set>, etcd: &Set) -> anyhow::Result<Self> {
        let mut parts = BTreeMap::new();
        for component in Component::KNOWN {
            let set = if component == Component::Etcd {
                Some(etcd)
            } else {
                runtime
            };
            if let Some(part) = set.and_then(|set| Part::installed(set, component)) {
                parts.insert(component, part);
            }
        }

        let architecture = Architecture::host()?;
        Ok(Self::new(architecture, parts))
    }

    pub fn id(&self) -> &SetId {
        &self.id
    }

    /// Whether the component comes from another source than the current set.
    pub fn fetches(&self, component: Component) -> bool {
        self.parts
            .get(&component)
            .is_some_and(|part| !part.is_installed())
    }

    /// Whether the component is upstream's release file.
    pub fn downloads(&self, component: Component) -> bool {
        matches!(self.parts.get(&component), Some(Part::Upstream(..)))
    }

    /// Obtains and verifies all programs, checks that they run, and adds them to the directory as a set. The
    /// current set stays in use. A failure leaves the directory as it was, except that the next attempt
    /// finds the downloads that the network has interrupted.
    pub async fn stage(&self, directory: &Directory) -> anyhow::Result<SetId> {
        if directory.set(&self.id).is_ok_and(|set| set.is_intact()) {
            return Ok(self.id.clone());
        }

        let target = directory.set_path(&self.id);
        let mut staging = StagingDir::next_to(&target)?;
        let fetched = self.fetch(staging.path()).await;
        let releases = staging.finish_downloads(fetched)?;
        let staged = staging.path();

        // Nothing is executable until everything is verified.
        let mut manifest = Manifest::new(self.architecture);
        for ((component, part), mut release) in self.parts.iter().zip(releases.into_values()) {
            release.version = part.probe(*component, staged).await?.or(release.version);
            release.pinned = Some(part.pinned_version(*component).to_string());
            manifest.insert(*component, release);
        }

        let path = staged.join(manifest::FILE_NAME);
        let json = serde_json::to_vec_pretty(&manifest)?;
        fs::write(&path, json).map_err(|error| write_error(&path, &error))?;
        set_mode(&path, svcnet_files::READABLE)?;
        set_mode(staged, EXECUTABLE)?;

        directory.remove_set(&self.id)?;
        svcnet_files::rename(staged, &target).map_err(|error| write_error(&target, &error))?;
        Ok(self.id.clone())
    }

    /// Puts the verified programs into a staging directory.
    pub(crate) async fn fetch(&self, directory: &Path) -> anyhow::Result<BTreeMap<Component, Release>> {
        let mut releases = BTreeMap::new();
        // Each bundle is read once. The server's supplies etcd if the local one does not.
        let mut local_bundle = BundledPrograms::default();
        let mut server_bundle = BundledPrograms::default();

        for (&component, part) in &self.parts {
            let release = match part {
                Part::Upstream(upstream, checksum) => {
                    upstream.download(component, checksum, directory).await?
                }
                Part::Listed(origin @ Origin::Bundle(_), release) => {
                    local_bundle.add(origin, release);
                    release.clone()
                }
                Part::Listed(origin @ Origin::ServerBundle(_), release) => {
                    server_bundle.add(origin, release);
                    release.clone()
                }
                Part::Listed(origin, release) => {
                    origin
                        .copy(self.architecture, &release.programs, directory)
                        .await?;
                    release.clone()
                }
            };
            releases.insert(component, release);
        }

        for bundle in [local_bundle, server_bundle] {
            if let Some(origin) = bundle.origin {
                origin
                    .copy(self.architecture, &bundle.programs, directory)
                    .await?;
            }
        }

        Ok(releases)
    }
}

impl<'a> BundledPrograms<'a> {
    fn add(&mut self, origin: &'a Origin, release: &Release) {
        self.origin = Some(origin);
        self.programs.extend(release.programs.clone());
    }
}

impl fmt::Display for Offer {
    /// Writes, for example, `kubelet 1.36.3, runc 1.4.3 from the server`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut by_origin: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (component, part) in &self.parts {
            let version = match part {
                Part::Listed(_, release) => release.version.as_deref(),
                Part::Upstream(..) => Some(component.pinned_version()),
            };
            let name = match version {
                Some(version) => format!("{component} {}", version.escape_debug()),
                None => component.to_string(),
            };
            by_origin.entry(part.origin()).or_default().push(name);
        }

        let groups: Vec<String> = by_origin
            .iter()
            .map(|(origin, names)| format!("{} from {origin}", names.join(", ")))
            .collect();
        f.write_str(&groups.join("; "))
    }
}

impl Part {
    /// The part that carries a component over from a set, if that has it.
    pub(crate) fn installed(set: &Set, component: Component) -> Option<Self> {
        let origin = Origin::Installed(set.path().to_path_buf());
        let release = set.release(component)?;
        Some(Self::Listed(origin, release.clone()))
    }

    pub(crate) fn is_installed(&self) -> bool {
        matches!(self, Self::Listed(Origin::Installed(_), _))
    }

    /// The pinned version to record. A component that is only carried over keeps its record.
    fn pinned_version(&self, component: Component) -> &str {
        match self {
            Self::Listed(Origin::Installed(_), release) => release.pinned.as_deref().unwrap_or_default(),
            _ => component.pinned_version(),
        }
    }

    fn origin(&self) -> String {
        match self {
            Self::Listed(Origin::Installed(_), _) => "the current installation".to_string(),
            Self::Listed(Origin::Bundle(path), _) => path.display().to_string(),
            Self::Listed(Origin::Server(..) | Origin::ServerBundle(_), _) => "the server".to_string(),
            Self::Upstream(upstream, _) => upstream.to_string(),
        }
    }

    /// Makes the component's programs executable, runs each, and returns the version of the first.
    async fn probe(&self, component: Component, directory: &Path) -> anyhow::Result<Option<String>> {
        let remedy = match self {
            Self::Listed(Origin::Server(_, path), _) => format!("put a bundle on the server as {path}"),
            _ => "use a --bundle for this host".to_string(),
        };

        let mut version = None;
        for name in component.programs() {
            let path = directory.join(name);
            set_mode(&path, EXECUTABLE)?;
            let reported = probe::version(&path, name).await.map_err(|error| {
                anyhow!(
                    "{name} from {} does not run on this host: {error:#}; install {component} from the \
                     distribution, or {remedy}",
                    self.origin()
                )
            })?;
            version = version.or(reported);
        }
        Ok(version)
    }
}

impl Origin {
    /// Copies programs to a directory, and verifies them.
    async fn copy(
        &self,
        architecture: Architecture,
        programs: &BTreeMap<String, Fingerprint>,
        directory: &Path,
    ) -> anyhow::Result<()> {
        match self {
            Self::Installed(set) => {
                for (name, expected) in programs {
                    share(&set.join(name), expected, &directory.join(name))?;
                }
            }
            Self::Bundle(path) => bundle::extract(path, programs, directory)
                .with_context(|| format!("cannot use the bundle {}", path.display()))?,

            Self::Server(server, _) => {
                for (name, expected) in programs {
                    let path = format!("runtime/{architecture}/programs/{name}");
                    server
                        .download(&path, name, Some(expected), &directory.join(name))
                        .await?;
                }
            }

            Self::ServerBundle(server) => {
                let name = bundle::file_name(architecture);
                let file = directory.join(&name);
                server
                    .download(&format!("runtime/{architecture}/bundle"), &name, None, &file)
                    .await?;

                bundle::extract(&file, programs, directory)
                    .with_context(|| format!("cannot use the server's {name}"))?;
                sink::remove(&file)?;
            }
        }

        Ok(())
    }
}

/// Shares a program between two sets.
fn share(from: &Path, expected: &Fingerprint, to: &Path) -> anyhow::Result<()> {
    sink::link_or_copy(from, to)?;
    ensure!(
        File::open(to).and_then(Fingerprint::read)? == *expected,
        "{} does not match its checksum; delete it, and try again",
        from.display()
    );
    Ok(())
}
