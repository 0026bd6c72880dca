//! Applies a cleanup plan.

use std::io;
use std::path::Path;

use anyhow::Context as _;
use svcnet_netlink::nft::{Batch, Socket};
use svcnet_netlink::{Rtnl, bridge_filter};
use svcnet_proxy::{ipvs, uplinks};

use crate::plan::{Operation, Plan};
use crate::{host_record, kubelet};

/// Executes the plan, continues after failures, and reports the result of each operation.
pub fn apply(plan: &Plan, report: &mut dyn FnMut(&Operation, anyhow::Result<()>)) -> anyhow::Result<()> {
    let mut rtnl = Rtnl::open()?;
    if !plan.1.is_empty() {
        svcnet_fast_path::remove_filters(&mut rtnl)?;
    }
    for operation in &plan.0 {
        report(operation, execute(operation, &mut rtnl));
    }
    Ok(())
}

pub(crate) fn execute(operation: &Operation, rtnl: &mut Rtnl) -> anyhow::Result<()> {
    match operation {
        Operation::Kubelet(operation) => kubelet::execute(operation)?,
        Operation::Ipvs => _ = ipvs::cleanup()?,
        Operation::Uplinks => _ = uplinks::cleanup()?,
        Operation::SharedChain(table, chain) => _ = Socket::open()?.remove_guest(table, chain)?,
        Operation::Table(table) => {
            let mut batch = Batch::new();
            batch.remove_table(table);
            Socket::open()?.commit(batch)?;
        }
        Operation::Route(route) => rtnl.delete_route(*route)?,
        Operation::RoutingRule(rule) => rtnl.delete_network_rule(*rule)?,
        Operation::Link { index, .. } => rtnl.delete_link(*index)?,
        Operation::Address(address) => rtnl.delete_address(*address)?,
        Operation::LocalAddress(purpose, ip) => rtnl.delete_local_address(*purpose, *ip)?,
        Operation::Restore { record, name, value } => {
            if let Some((bridge, family)) = bridge_filter::of_note(name) {
                if let Some(link) = rtnl.link(bridge)? {
                    rtnl.set_bridge_filter(link.index, family, false)?;
                }
            } else if name == ipvs::TIMEOUTS_NOTE {
                ipvs::put_back_timeouts(value)?;
            } else {
                record.restore(&[name])?;
                return Ok(());
            }
            record.strike(name)?;
        }
        Operation::KeepForwarding { record, name, .. } => record.strike(name)?,
        Operation::Record(record) if record.former().is_empty() => {
            ignore_missing(std::fs::remove_file(record.path()))?
        }
        Operation::Record(_) => anyhow::bail!("some kernel parameters in it are not restored yet"),
        Operation::File(path) => ignore_missing(std::fs::remove_file(path))?,
        // The other program may have recreated the file.
        Operation::Rename(path, original) if original.exists() => ignore_missing(std::fs::remove_file(path))?,
        Operation::Rename(path, original) => ignore_missing(std::fs::rename(path, original))?,
        Operation::EmptyDirectory(path) => ignore_missing(std::fs::remove_dir(path))?,
        Operation::Directory(path) => remove_state(path)?,
    }
    Ok(())
}

/// Removes only names that svcnet uses: a mistyped `--data-dir /var/lib` must not destroy other data.
pub(crate) fn remove_state(path: &Path) -> anyhow::Result<()> {
    const OURS: [&str; 14] = [
        host_record::FILE,
        "store",
        "store.restoring",
        "founding",
        "encryption.key",
        "pki",
        "token",
        "token.next",
        "agent",
        "controller",
        "cache",
        "cni",
        svcnet_ports::DIRECTORY,
        "wireguard",
    ];
    // Include the backups that `svcnet store restore` and `new-ca` made.
    let entries = std::fs::read_dir(path)?.filter_map(Result::ok);
    let replaced = entries.map(|e| e.path()).filter(|part| {
        let name = part.file_name().map(|n| n.to_string_lossy().into_owned());
        name.is_some_and(|name| name.starts_with("store.before-") || name.starts_with("pki.before-"))
    });
    let ours = OURS.into_iter().map(|name| path.join(name));
    for part in ours.chain(replaced.collect::<Vec<_>>()) {
        if part.is_dir() {
            ignore_missing(std::fs::remove_dir_all(part))?;
        } else {
            ignore_missing(std::fs::remove_file(part))?;
        }
    }
    std::fs::remove_dir(path).context("the remaining files are not svcnet's")
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
