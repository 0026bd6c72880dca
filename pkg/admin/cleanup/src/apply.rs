//! Applies a cleanup plan.

use std::io;

use anyhow::ensure;
use svcnet_netlink::nft::{Batch, Socket};
use svcnet_netlink::{Rtnl, bridge_filter};
use svcnet_proxy::{ipvs, uplinks};

use crate::plan::{Operation, Plan};
use crate::{Data, kubelet};

/// Executes the plan, and reports the result of each operation.
///
/// It continues after most failures, but never removes anything that a retry needs: if pods remain, it fails
/// before it touches their network, and after any other failure it keeps the persistent state.
pub fn apply(plan: &Plan, report: &mut dyn FnMut(&Operation, anyhow::Result<()>)) -> anyhow::Result<()> {
    let mut rtnl = Rtnl::open()?;
    if !plan.filtered_links.is_empty() {
        svcnet_fast_path::remove_filters(&mut rtnl)?;
    }

    let mut has_failed = false;
    for operation in &plan.operations {
        if has_failed && matches!(operation, Operation::Directory(_)) {
            continue;
        }

        let result = execute(operation, &mut rtnl);
        let is_ok = result.is_ok();
        report(operation, result);

        ensure!(
            is_ok || !operation.stops_pods(),
            "some pods could not be stopped, so their network and all data are kept. Restart the container \
             runtime, and repeat this command"
        );

        // A failure in one data directory is no reason to keep the next one.
        if !is_ok && !matches!(operation, Operation::Directory(_)) {
            has_failed = true;
        }
    }

    Ok(())
}

pub(crate) fn execute(operation: &Operation, rtnl: &mut Rtnl) -> anyhow::Result<()> {
    match operation {
        Operation::Kubelet(operation) => kubelet::execute(operation)?,
        Operation::Ipvs => {
            ipvs::cleanup()?;
        }
        Operation::Uplinks => {
            uplinks::cleanup()?;
        }
        Operation::SharedChain(table, chain) => {
            Socket::open()?.remove_guest(table, chain)?;
        }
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
            if let Some((bridge, family)) = bridge_filter::parse_record_key(name) {
                if let Some(link) = rtnl.link(bridge)? {
                    rtnl.set_bridge_filter(link.index, family, false)?;
                }
            } else if name == ipvs::TIMEOUTS_KEY {
                ipvs::restore_recorded_timeouts(value)?;
            } else {
                record.restore(&[name])?;
                return Ok(());
            }

            record.remove_record(name)?;
        }
        Operation::KeepForwarding { record, name, .. } => record.remove_record(name)?,
        Operation::Record(record) if record.previous_values().is_empty() => {
            ignore_missing(std::fs::remove_file(record.path()))?
        }
        Operation::Record(_) => anyhow::bail!("some kernel parameters in it are not restored yet"),
        Operation::File(path) => ignore_missing(std::fs::remove_file(path))?,
        // The other program may have recreated the file.
        Operation::Rename(path, original) if original.exists() => ignore_missing(std::fs::remove_file(path))?,
        Operation::Rename(path, original) => ignore_missing(std::fs::rename(path, original))?,
        Operation::EmptyDirectory(path) => ignore_missing(std::fs::remove_dir(path))?,
        Operation::Directory(path) => {
            Data::observe(path, None, None)?.plan()?.apply(&mut |_| {})?;
        }
    }

    Ok(())
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
