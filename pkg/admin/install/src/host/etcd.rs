//! This host's member of a managed etcd.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use svcnet_etcd::{Directory, Phase, Report, State};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `None` unless the host has committed itself to a managed etcd, or has begun to join one.
pub(crate) fn phase(data_dir: &Path) -> anyhow::Result<Option<Phase>> {
    let phase = Directory::new(data_dir).read_phase()?;
    Ok(phase.filter(|phase| *phase != Phase::Founding))
}

/// Records whether the service runs etcd. Otherwise the server starts it.
pub(crate) fn set_service(data_dir: &Path, has_service: bool) -> anyhow::Result<()> {
    Directory::new(data_dir)
        .set_service(has_service)
        .with_context(|| format!("cannot write to {}/etcd", data_dir.display()))
}

pub(crate) async fn own_state(data_dir: &Path) -> State {
    match svcnet_etcd::inspect(data_dir).await {
        Ok(Some(report)) => reporter_state(&report),
        Ok(None) | Err(_) => State::Unreachable,
    }
}

pub(crate) fn reporter_state(report: &Report) -> State {
    let own = report
        .members
        .iter()
        .find(|member| member.name == report.reporter);
    own.map_or(State::Unreachable, |member| member.state)
}

/// Waits until the server has founded or joined a cluster. Returns false after the timeout, and fails as soon
/// as the server refuses to found a second cluster.
pub(crate) async fn wait_for_membership(data_dir: &Path, timeout: Duration) -> anyhow::Result<bool> {
    // An earlier refusal may be due to other settings. The service repeats one that still applies.
    svcnet_etcd::take_refusal(data_dir)?;

    let started = Instant::now();
    while !Directory::new(data_dir).is_member() {
        if let Some(refusal) = svcnet_etcd::take_refusal(data_dir)? {
            bail!(refusal);
        }
        if started.elapsed() >= timeout {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}

pub(crate) async fn wait_until_healthy(data_dir: &Path, timeout: Duration) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let state = own_state(data_dir).await;
        if state == State::Healthy {
            return Ok(());
        }
        if started.elapsed() >= timeout {
            bail!("this host's etcd member is {state}; `svcnet etcd members` shows the others");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn only_a_new_refusal_stops_the_wait_for_membership() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("etcd/refusal.txt");
        set_service(dir.path(), true).unwrap();
        fs::write(&file, "outdated").unwrap();

        // On this single thread, the task runs once the wait sleeps.
        tokio::spawn(async move { fs::write(file, "another cluster exists").unwrap() });
        let outcome = wait_for_membership(dir.path(), Duration::from_secs(60)).await;

        assert_eq!(outcome.unwrap_err().to_string(), "another cluster exists");
    }
}
