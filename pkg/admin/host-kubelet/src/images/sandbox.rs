//! Keeps the sandbox image in containerd.

use std::path::Path;

use anyhow::Context as _;
use svcnet_cni::cri::Runtime;

use super::ImageName;
use super::store::{self, ImageList, PinState, Store};
use crate::containerd::{SOCKET, foreign};
use crate::{container_runtime, sandbox_image};

/// Imports and pins the sandbox image, unless the runtime has it. Does nothing for runtimes other than
/// containerd.
pub async fn provide_sandbox_image(socket: &Path) -> anyhow::Result<()> {
    let names = names(socket).await?;
    let image_list = store::list(socket).await?;
    restore(socket, &names, &image_list).await
}

/// The names that the image must have. A containerd that svcnet did not install also gets it under the name
/// in its own configuration, which it would otherwise download.
pub(super) async fn names(socket: &Path) -> anyhow::Result<Vec<ImageName>> {
    let info = container_runtime::about(&Runtime::new(socket)).await?;
    if !info.is_containerd() {
        return Ok(Vec::new());
    }

    let mut names = vec![sandbox_image::NAME.parse().map_err(anyhow::Error::msg)?];
    if socket != Path::new(SOCKET)
        && let Some(configured) = foreign::settings(Some(socket)).await.sandbox_image
        && let Ok(configured) = configured.parse::<ImageName>()
        && !configured.has_digest()
    {
        names.push(configured);
    }

    Ok(names)
}

pub(super) async fn restore(
    socket: &Path,
    names: &[ImageName],
    image_list: &ImageList,
) -> anyhow::Result<()> {
    for name in names.iter().filter(|name| !image_list.contains_key(name)) {
        let store = Store::open(socket).await?;
        store
            .import_sandbox(name)
            .await
            .with_context(|| format!("import {name}"))?;
        store
            .set_pin_state(name, PinState::Pinned)
            .await
            .with_context(|| format!("pin {name}"))?;
        tracing::info!(image = %name, "imported the sandbox image");
    }
    Ok(())
}
