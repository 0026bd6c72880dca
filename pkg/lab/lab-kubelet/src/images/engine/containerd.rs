//! Images in containerd's storage, through its client `ctr`.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::{Context as _, bail};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Engine, ImageConfig, StoredImage};
use crate::images::reference::Reference;

/// Mirrors and certificates of registries. Unlike containerd's CRI service, `ctr` reads them only with a
/// flag.
const HOSTS: &str = "/etc/containerd/certs.d";
/// An index may contain another one.
const INDEXES_MAX: usize = 3;
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};

/// An index or a manifest (OCI Image Format).
#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

impl Platform {
    fn is_native(&self) -> bool {
        self.os == "linux" && self.architecture == ARCHITECTURE
    }
}

#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    config: ImageConfig,
}

pub(super) fn find(engine: &Engine, name: &Reference) -> anyhow::Result<Option<StoredImage>> {
    let table = engine.run(["images", "list", &format!("name=={:?}", name.qualified())])?;
    // REF TYPE DIGEST …
    let row = table.lines().nth(1);
    let Some(digest) = row.and_then(|row| row.split_whitespace().nth(2)) else {
        return Ok(None);
    };

    let mut manifest: Manifest = content(engine, digest)?;
    for _ in 0..=INDEXES_MAX {
        if let Some(Descriptor { digest, .. }) = manifest.config {
            let Configuration { config } = content(engine, &digest)?;
            let id = digest.trim_start_matches("sha256:").to_string();
            return Ok(Some(StoredImage { id, config }));
        }

        match manifest
            .manifests
            .iter()
            .find(|entry| entry.platform.as_ref().is_none_or(Platform::is_native))
        {
            Some(entry) => manifest = content(engine, &entry.digest)?,
            None => break,
        }
    }

    bail!("it has no variant for linux/{ARCHITECTURE}")
}

fn content<T: DeserializeOwned>(engine: &Engine, digest: &str) -> anyhow::Result<T> {
    let text = engine.run(["content", "get", "--", digest])?;
    serde_json::from_str(&text).with_context(|| format!("parse {digest}"))
}

pub(super) fn pull(engine: &Engine, name: &Reference) -> anyhow::Result<()> {
    let name = name.qualified();
    let mut args = vec!["images", "pull"];
    if Path::new(HOSTS).is_dir() {
        args.extend(["--hosts-dir", HOSTS]);
    }
    args.extend(["--", &name]);

    engine.run(args).map(drop)
}

pub(super) fn mount(engine: &Engine, name: &Reference, mount_path: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(mount_path).with_context(|| format!("create {}", mount_path.display()))?;
    let name = name.qualified();
    let words = ["images", "mount", "--", &name].map(OsStr::new);
    engine
        .run(words.into_iter().chain([mount_path.as_os_str()]))
        .map(drop)
}

pub(super) fn unmount(engine: &Engine, mount_path: &Path) -> anyhow::Result<()> {
    let words = ["images", "unmount", "--rm"].map(OsStr::new);
    engine
        .run(words.into_iter().chain([mount_path.as_os_str()]))
        .map(drop)
}
