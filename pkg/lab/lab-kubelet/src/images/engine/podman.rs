//! Images in podman's storage.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize;

use super::{Engine, ImageConfig, StoredImage};
use crate::images::reference::Reference;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedImage {
    id: String,
    #[serde(default)]
    config: ImageConfig,
}

/// Looks up an image by its short name, under which podman also finds the result of `podman build -t NAME`.
pub(super) fn find(engine: &Engine, name: &Reference) -> anyhow::Result<Option<StoredImage>> {
    let text = match engine.run(["image", "inspect", "--", &name.to_string()]) {
        Ok(text) => text,
        // The exit code is 125 for all errors. The message is `ErrImageUnknown` of containers/storage.
        Err(error) if error.to_string().contains("image not known") => return Ok(None),
        Err(error) => return Err(error),
    };

    let images: Vec<InspectedImage> =
        serde_json::from_str(&text).context("parse the output of podman image inspect")?;
    Ok(images.into_iter().next().map(|image| StoredImage {
        id: image.id,
        config: image.config,
    }))
}

pub(super) fn pull(engine: &Engine, name: &Reference) -> anyhow::Result<()> {
    // With an explicit transport, the name cannot refer to a local file.
    let source = format!("docker://{}", name.qualified());
    engine.run(["pull", "--quiet", &source]).map(drop)
}

pub(super) fn mount(engine: &Engine, id: &str, mount_path: &Path) -> anyhow::Result<()> {
    let mount_point = engine.run(["image", "mount", id])?;
    svcnet_files::remove(mount_path)?;
    std::os::unix::fs::symlink(mount_point.trim_end(), mount_path)
        .with_context(|| format!("create {}", mount_path.display()))
}

/// podman reference-counts mounts, so the image stays mounted for other labs.
pub(super) fn unmount(engine: &Engine, id: &OsStr) -> anyhow::Result<()> {
    engine
        .run([OsStr::new("image"), OsStr::new("unmount"), id])
        .map(drop)
}
