//! The plugin `loopback`, which sets `lo` up in a container. containerd and CRI-O call it in addition to
//! every network and fail without it, so pods would not start on a host without the reference plugins.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use ipnet::IpNet;
use serde_json::Value;
use svcnet_netlink::link::Change;
use svcnet_netlink::local::LOOPBACK;
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::{Rtnl, rt};

use crate::protocol::{AddResult, CniError, Command, Context, Interface, IpConfig, Request, code};

/// The type in a configuration, and the plugin's file name.
pub(crate) const NAME: &str = "loopback";

/// Handles a call without the daemon.
pub(crate) fn serve(request: &Request) -> Result<Value, CniError> {
    let path = request.netns.clone().unwrap_or_default();

    match request.command {
        Command::Add => {
            let mut rt = open(&path)?;
            rt.set_loopback_up().map_err(kernel_error)?;
            if let Some(previous) = &request.config.prev_result {
                return Ok(previous.clone());
            }

            let addresses = rt.addresses(Some(LOOPBACK)).map_err(kernel_error)?;
            let has_v6 = addresses.iter().any(|a| a.net.addr() == Ipv6Addr::LOCALHOST);
            let result = add_result(path.display().to_string(), has_v6);
            Ok(result.render(request.config.version, None))
        }
        Command::Check => match open(&path)?.link_at(LOOPBACK).map_err(kernel_error)? {
            Some(lo) if lo.up => Ok(Value::Null),
            _ => Err(
                CniError::new(code::CHECK, "the container's network has changed since ADD")
                    .because("lo is down"),
            ),
        },
        Command::Del => {
            // If the namespace no longer exists, neither does the link.
            if let Ok(mut rt) = open(&path) {
                rt.change_link(LOOPBACK, &Change::down()).map_err(kernel_error)?;
            }
            Ok(Value::Null)
        }
        Command::Gc | Command::Status | Command::Version => Ok(Value::Null),
    }
}

fn open(path: &Path) -> Result<Rtnl, CniError> {
    let netns = NetNs::open_path(path).context(code::CONTAINER_GONE, "failed to open netns")?;
    Rtnl::open_in(&netns).map_err(kernel_error)
}

fn kernel_error(error: rt::Error) -> CniError {
    CniError::new(code::KERNEL, "failed to set lo up").because(error)
}

fn ip_config(address: IpAddr, prefix: u8) -> IpConfig {
    IpConfig {
        interface: Some(0),
        address: IpNet::new(address, prefix).unwrap_or(IpNet::from(address)),
        gateway: None,
    }
}

fn add_result(netns: String, has_v6: bool) -> AddResult {
    let mut ips = vec![ip_config(Ipv4Addr::LOCALHOST.into(), 8)];
    if has_v6 {
        ips.push(ip_config(Ipv6Addr::LOCALHOST.into(), 128));
    }

    AddResult {
        interfaces: vec![Interface {
            name: "lo".to_string(),
            mac: "00:00:00:00:00:00".to_string(),
            mtu: None,
            sandbox: Some(netns),
        }],
        ips,
        ..AddResult::default()
    }
}
