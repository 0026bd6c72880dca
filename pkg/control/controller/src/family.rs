//! Calculations that are the same in both address families.

use std::net::IpAddr;

use ipnet::IpNet;
pub(crate) use svcnet_model::types::Family;

pub(crate) fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

pub(crate) fn add(address: IpAddr, offset: u128) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            let offset = u32::try_from(offset).unwrap_or(u32::MAX);
            IpAddr::V4(address.to_bits().saturating_add(offset).into())
        }
        IpAddr::V6(address) => IpAddr::V6(address.to_bits().saturating_add(offset).into()),
    }
}

/// Formats networks as a comma-separated list.
pub(crate) fn join_networks(nets: &[IpNet]) -> String {
    let nets: Vec<String> = nets.iter().map(ToString::to_string).collect();
    nets.join(",")
}
