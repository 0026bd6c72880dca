//! The task that keeps the last valid settings and the cluster's addresses in the data directory.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use svcnet_http_client::internet::Settings;
use svcnet_model::read::node;
use svcnet_runtime::{Change, Context, Index, Scope, task, ticks};
use tokio::sync::mpsc::Receiver;

use super::addresses::Record;
use super::{Applied, fallback_file};

const PERIOD: Duration = Duration::from_secs(5);
/// One for each IP family. A node can report any number.
const ADDRESSES_PER_NODE_MAX: usize = 2;
/// Half of Linux's limit for one variable, beyond which containerd could not be executed.
const HOSTS_BYTES_MAX: usize = 64 << 10;

/// Runs until shutdown. `ranges` has the ranges of pods and Services, and the cluster's domain, in the syntax
/// of `NO_PROXY`. Objects are watched only once the host has a proxy.
pub async fn record(ctx: Context, ranges: String) -> Result<(), Infallible> {
    let informers = ctx.informers.without_journal(ctx.shutdown.clone());
    let mut changes = None;
    let mut nodes = Index::default();
    let mut cidr_changes = None;
    let mut cidrs = Index::default();
    let mut last_error = None;
    let mut is_idle = false;
    let mut ticks = ticks::every(PERIOD);

    loop {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            Some(change) = next(&mut changes) => {
                nodes.take(change, |node: &Node| Some(hosts_of(node)));
                continue;
            }
            Some(change) = next(&mut cidr_changes) => {
                cidrs.take(change, |cidr: &ServiceCIDR| Some(cidr.spec.as_ref()?.cidrs.as_ref()?.join(",")));
                continue;
            }
            _ = ticks.tick() => {}
        }

        let saved = Settings::saved();
        if changes.is_none() && has_proxy() {
            changes = Some(informers.subscribe(Scope::default()));
            cidr_changes = Some(informers.subscribe(Scope::default()));
            informers.start();
        }
        let is_unused = changes.is_none() && saved.as_ref().is_ok_and(|saved| *saved == Settings::default());
        if is_unused && is_idle {
            continue;
        }

        let record = (nodes.is_synced() && cidrs.is_synced()).then(|| Record {
            ranges: cidrs
                .iter()
                .map(|(_, cidr)| cidr)
                .chain([&ranges])
                .cloned()
                .collect(),
            hosts: limit(nodes.iter().flat_map(|(_, hosts)| hosts)),
        });
        let data_dir = ctx.data_dir.clone();
        let written = task::spawn_blocking(move || write(&data_dir, record, saved)).await;

        let error = written
            .ok()
            .and_then(Result::err)
            .map(|error| format!("{error:#}"));
        match &error {
            _ if error == last_error => {}
            Some(reason) => tracing::warn!(reason, "cannot update the settings of the HTTP proxy"),
            None => tracing::info!("the settings of the HTTP proxy are up to date again"),
        }
        is_idle = is_unused;
        last_error = error;
    }
}

async fn next<K>(changes: &mut Option<Receiver<Change<K>>>) -> Option<Change<K>> {
    changes.as_mut()?.recv().await
}

/// containerd may have a proxy from its service alone.
fn has_proxy() -> bool {
    Settings::current().is_ok_and(|settings| settings.has_proxy())
        || Applied::read().is_some_and(|applied| applied.no_proxy.is_some())
}

fn hosts_of(node: &Node) -> Vec<String> {
    let addresses = node::internal_ips(node)
        .take(ADDRESSES_PER_NODE_MAX)
        .map(|address| address.to_string());
    addresses.chain(node.metadata.name.clone()).collect()
}

fn limit<'a>(hosts: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let mut bytes = 0;
    let fitting = hosts.take_while(|host| {
        bytes += host.len() + "/128,".len();
        bytes <= HOSTS_BYTES_MAX
    });
    fitting.cloned().collect()
}

fn write(data_dir: &Path, record: Option<Record>, saved: anyhow::Result<Settings>) -> anyhow::Result<()> {
    if let Some(record) = record {
        let path = Record::path(data_dir);
        update(&path, &serde_json::to_vec(&record)?).with_context(|| format!("write {}", path.display()))?;
    }

    let saved = saved?;
    let path = fallback_file(data_dir);
    let written = if saved != Settings::default() {
        update(&path, saved.render().as_bytes())
    } else if path.exists() {
        svcnet_files::remove(&path)
    } else {
        Ok(())
    };
    written.with_context(|| format!("write {}", path.display()))
}

/// Creates no directory, which would take the place of a missing disk.
fn update(path: &Path, content: &[u8]) -> io::Result<()> {
    if !path.parent().is_some_and(Path::is_dir) || fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    svcnet_files::replace(path, content, svcnet_files::PRIVATE)
}
