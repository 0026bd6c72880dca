//! Terminates pods as the kubelet does, after it has stopped: preStop hooks, the stop signal, and SIGKILL after
//! the grace period.
//!
//! The kubelet's own graceful node shutdown needs logind, and sets each pod's phase to Failed, so pods without
//! a controller would be lost. Pods that are stopped through the runtime start again with the next kubelet.
//!
//! The kubelet stores hooks and grace periods in each container's annotations, so the API is optional.

mod api;
mod cri;
mod hook;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::{join, join_all};
use svcnet_cni::cri::Runtime;
use svcnet_text::terminal;
use tokio::time::{Instant, timeout_at};

use self::api::Spec;
use self::cri::Container;
pub(crate) use self::cri::once_initialized;

/// The limit of all grace periods. The services' stop timeout must leave 30 seconds more.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(90);
/// The part of that time that is reserved for critical pods, if there are any.
const CRITICAL_PERIOD: Duration = Duration::from_secs(15);

/// The running containers of a pod.
struct Pod {
    containers: Vec<Container>,
    spec: Spec,
}

/// Terminates all pods and their sandboxes. `kubeconfig` is that of the node.
pub(crate) async fn terminate_with_api(runtime: &Runtime, kubeconfig: &Path) -> anyhow::Result<()> {
    let mut pods = running_pods(runtime).await?;
    if !pods.is_empty() {
        if let Err(error) = api::withdraw(kubeconfig, &mut pods).await {
            warn(format_args!("terminating pods without the API: {error:#}"));
        }
        terminate_all(runtime, &pods).await;
    }

    // The shim of a running sandbox ignores SIGTERM, which would delay the shutdown.
    cri::stop_sandboxes(runtime)
        .await
        .context("stop the sandboxes of pods")
}

/// Terminates the containers that are still running after the agent has stopped.
pub(crate) async fn terminate_remaining(runtime: &Runtime) -> anyhow::Result<()> {
    terminate_all(runtime, &running_pods(runtime).await?).await;
    Ok(())
}

async fn running_pods(runtime: &Runtime) -> anyhow::Result<Vec<Pod>> {
    let containers = once_initialized(async || cri::running_containers(runtime).await)
        .await
        .context("cannot terminate pods")?;

    let mut by_sandbox: BTreeMap<String, Vec<Container>> = BTreeMap::new();
    for container in containers {
        by_sandbox
            .entry(container.sandbox_id.clone())
            .or_default()
            .push(container);
    }
    Ok(by_sandbox
        .into_values()
        .map(|containers| Pod {
            containers,
            spec: Spec::default(),
        })
        .collect())
}

/// Critical pods are last, because they may provide the volumes of others.
async fn terminate_all(runtime: &Runtime, pods: &[Pod]) {
    let deadline = Instant::now() + GRACE_PERIOD_MAX;
    let (critical, regular): (Vec<&Pod>, Vec<&Pod>) = pods.iter().partition(|pod| pod.spec.is_critical());
    let reserved = if critical.is_empty() {
        Duration::ZERO
    } else {
        CRITICAL_PERIOD
    };

    for (group, deadline) in [(regular, deadline - reserved), (critical, deadline)] {
        join_all(group.into_iter().map(|pod| terminate(runtime, pod, deadline))).await;
    }
}

/// All hooks start at once. Sidecars get their signal after the other containers have exited, in reverse order.
async fn terminate(runtime: &Runtime, pod: &Pod, deadline: Instant) {
    let grace_period = pod
        .containers
        .iter()
        .find_map(Container::grace_period)
        .unwrap_or(GRACE_PERIOD_MAX);
    let deadline = deadline.min(Instant::now() + grace_period.min(GRACE_PERIOD_MAX));

    let (mut sidecars, others): (Vec<&Container>, Vec<&Container>) = pod
        .containers
        .iter()
        .partition(|container| pod.spec.sidecar_position(container.name()).is_some());
    sidecars.sort_by_key(|container| pod.spec.sidecar_position(container.name()));

    let others = others.into_iter().map(|container| async move {
        run_hook(runtime, container, deadline).await;
        stop(runtime, container, &pod.spec, deadline).await;
    });
    let sidecar_hooks = sidecars
        .iter()
        .map(|container| run_hook(runtime, container, deadline));
    join(join_all(others), join_all(sidecar_hooks)).await;

    while Instant::now() < deadline
        && let Some(container) = sidecars.pop()
    {
        stop(runtime, container, &pod.spec, deadline).await;
    }
    join_all(
        sidecars
            .iter()
            .map(|container| stop(runtime, container, &pod.spec, deadline)),
    )
    .await;
}

async fn run_hook(runtime: &Runtime, container: &Container, deadline: Instant) {
    if Instant::now() >= deadline {
        return;
    }

    match timeout_at(deadline, hook::run(runtime, container)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => warn(format_args!("the preStop hook of {container} failed: {error:#}")),
        Err(_) => warn(format_args!(
            "the preStop hook of {container} exceeded the grace period"
        )),
    }
}

async fn stop(runtime: &Runtime, container: &Container, spec: &Spec, deadline: Instant) {
    let mut result = cri::stop(
        runtime,
        container,
        deadline.saturating_duration_since(Instant::now()),
    )
    .await;
    // Many programs exit with status 0 on SIGTERM, and the next kubelet would report their Job as complete.
    // It treats a missing container as a failed one.
    if result.is_ok() && !spec.always_restarts() {
        result = cri::remove_if_succeeded(runtime, container).await;
    }

    if let Err(error) = result {
        warn(format_args!("cannot stop {container}: {error}"));
    }
}

fn warn(line: impl Display) {
    _ = writeln!(terminal::stderr(), "svcnet: warning: {line}");
}
