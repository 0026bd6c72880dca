//! The release files of Kubernetes, containerd, runc and etcd.
//!
//! A mirror has the file `https://HOST/PATH` at `MIRROR/HOST/PATH`.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, ensure};

use crate::checksum::Checksum;
use crate::component::{Architecture, Component};
use crate::download::{Downloader, parse_url};
use crate::manifest::Release;
use crate::sink::{self, FILE_BYTES_MAX};
use crate::transfer::Download;
use crate::{archive, transfer};

/// The locations of the release files for one architecture.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    architecture: Architecture,
    /// The mirror's URL, without a final slash.
    mirror: Option<String>,
}

pub(crate) struct Location {
    /// The name of the file in the checksum file.
    name: String,
    pub(crate) url: String,
    pub(crate) checksum_url: String,
}

#[derive(Debug, Clone)]
pub(crate) struct Upstream {
    layout: Layout,
    downloader: Downloader,
}

impl Layout {
    pub(crate) fn new(architecture: Architecture, mirror: Option<&str>) -> anyhow::Result<Self> {
        let mirror = mirror.map(|url| url.trim().trim_end_matches('/'));
        if let Some(mirror) = mirror {
            parse_url(mirror).context("--runtime-mirror")?;
            ensure!(
                !mirror.contains(['?', '#']),
                "--runtime-mirror: the URL must not have a query or a fragment"
            );
        }
        Ok(Self {
            architecture,
            mirror: mirror.map(str::to_string),
        })
    }

    /// The names are those of containerd's `Makefile` (`static-release`), runc's
    /// `script/release_build.sh`, and etcd's `scripts/build-binary.sh` and `scripts/release.sh`.
    pub(crate) fn locate(&self, component: Component) -> Location {
        let architecture = self.architecture;
        let version = component.pinned_version();
        let (directory, name, checksums) = match component {
            Component::Kubelet | Component::Kubectl => (
                format!("dl.k8s.io/release/v{version}/bin/linux/{architecture}"),
                component.to_string(),
                format!("{component}.sha256"),
            ),
            // Unlike the default archive, the static one needs no particular C library.
            Component::Containerd => (
                format!("github.com/containerd/containerd/releases/download/v{version}"),
                format!("containerd-static-{version}-linux-{architecture}.tar.gz"),
                format!("containerd-static-{version}-linux-{architecture}.tar.gz.sha256sum"),
            ),
            Component::Runc => (
                format!("github.com/opencontainers/runc/releases/download/v{version}"),
                format!("runc.{architecture}"),
                "runc.sha256sum".to_string(),
            ),
            Component::Etcd => (
                format!("github.com/etcd-io/etcd/releases/download/v{version}"),
                format!("{}.tar.gz", self.etcd_folder()),
                "SHA256SUMS".to_string(),
            ),
        };

        let directory = match &self.mirror {
            Some(mirror) => format!("{mirror}/{directory}"),
            None => format!("https://{directory}"),
        };
        Location {
            url: format!("{directory}/{name}"),
            checksum_url: format!("{directory}/{checksums}"),
            name,
        }
    }

    /// The folder that has the programs, if the release file is an archive.
    fn archive_prefix(&self, component: Component) -> Option<String> {
        match component {
            Component::Containerd => Some("bin/".to_string()),
            Component::Etcd => Some(format!("{}/", self.etcd_folder())),
            Component::Kubelet | Component::Runc | Component::Kubectl => None,
        }
    }

    pub(crate) fn etcd_folder(&self) -> String {
        let version = Component::Etcd.pinned_version();
        format!("etcd-v{version}-linux-{}", self.architecture)
    }
}

impl Upstream {
    pub(crate) fn new(layout: Layout) -> anyhow::Result<Self> {
        let downloader = Downloader::of_host()?;
        Ok(Self { layout, downloader })
    }

    /// Downloads the published checksum of a component's release file.
    pub(crate) async fn checksum(&self, component: Component) -> anyhow::Result<Checksum> {
        let location = self.layout.locate(component);
        let url = &location.checksum_url;
        let list = transfer::fetch_small(&self.downloader, url)
            .await
            .with_context(|| format!("cannot download {url}"))?;

        Checksum::from_list(&list, &location.name)
            .with_context(|| format!("{url} has no SHA-256 checksum for {}", location.name))
    }

    /// Downloads and verifies a release file, and puts its programs into a directory.
    pub(crate) async fn download(
        &self,
        component: Component,
        expected: &Checksum,
        directory: &Path,
    ) -> anyhow::Result<Release> {
        let Location { name, url, .. } = self.layout.locate(component);
        let prefix = self.layout.archive_prefix(component);
        let path = directory.join(if prefix.is_some() { &name } else { component.name() });

        let download = Download {
            location: &url,
            name: &name,
            sha256: Some(expected),
            size_max: FILE_BYTES_MAX,
        };
        let file = download
            .save(&self.downloader, &path)
            .await
            .with_context(|| format!("cannot download {url}"))?;
        ensure!(
            file.sha256 == *expected,
            "{url} does not match its published checksum (expected {expected}, got {}): the file is damaged \
             or was altered; try again, or use another --runtime-mirror or a --bundle",
            file.sha256
        );

        let programs = if let Some(prefix) = &prefix {
            let extracted = archive::extract(&path, prefix, component.programs(), directory);
            sink::remove(&path)?;
            extracted.with_context(|| format!("cannot unpack {url}"))?
        } else {
            [(component.to_string(), file)].into()
        };

        Ok(Release {
            version: Some(component.pinned_version().to_string()),
            pinned: None,
            programs,
        })
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.layout.mirror.as_deref().unwrap_or("the upstream releases"))
    }
}
