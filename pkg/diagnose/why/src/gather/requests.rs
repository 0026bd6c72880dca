//! Runs the API requests of a short-lived command, with a kubeconfig.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use svcnet_join::AccessRefused;

const TIMEOUT: Duration = Duration::from_secs(5);

pub fn block_on<T>(requests: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("start the runtime")?;
    runtime.block_on(requests)
}

/// Runs requests with a timeout. If the server rejects the kubeconfig, the error explains why.
pub async fn ask<T, E: Into<anyhow::Error>>(
    kubeconfig: &Path,
    requests: impl Future<Output = Result<T, E>>,
) -> anyhow::Result<T> {
    let result = match tokio::time::timeout(TIMEOUT, requests).await {
        Ok(result) => result.map_err(Into::into),
        Err(elapsed) => Err(elapsed).context("the API server is not responding"),
    };
    result.map_err(|error| match AccessRefused::of(&error, kubeconfig) {
        Some(refused) => refused.into(),
        None => error.context(format!("query the API server of {}", kubeconfig.display())),
    })
}
