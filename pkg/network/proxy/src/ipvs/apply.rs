//! Applies a plan to IPVS, the dummy link, the tables and the sysctls.

use std::net::IpAddr;

use ipnet::IpNet;
use svcnet_netlink::addr::Address;
use svcnet_netlink::ipvs as kernel;
use svcnet_netlink::nft::{self, Batch, Socket};
use svcnet_netlink::{Rtnl, rt, sysctl};

use super::layout;
use super::plan::{Elements, Plan};
use super::{Error, LINK};
use crate::nftables::elements::Value;
use crate::nftables::layout::Networks;
use crate::proxy_mode::Mode;
use crate::sysctls::Sysctls;

pub(super) struct Kernel {
    pub(super) tables: Socket,
    pub(super) links: Rtnl,
    pub(super) balancer: kernel::Socket,
}

impl Kernel {
    /// Applies a plan, and returns the number of bytes sent.
    pub(super) fn apply(
        &mut self,
        plan: &Plan,
        networks: &Networks,
        sysctls: Option<&Sysctls>,
    ) -> Result<usize, Error> {
        for (name, value) in &plan.sysctls {
            match sysctls {
                Some(sysctls) => sysctls.set(Mode::Ipvs, name, value)?,
                None => {
                    sysctl::set(name, value)?;
                }
            }
        }

        if let Some(sysctls) = sysctls
            && !plan.restore.is_empty()
        {
            sysctls.restore(Mode::Ipvs, &plan.restore)?;
        }
        if let Some(timeouts) = plan.timeouts {
            timeouts.apply(&mut self.balancer, sysctls)?;
        }

        let mut before = Batch::new();
        for family in &plan.rebuild {
            before.remove_table(&layout::table(*family));
            layout::ruleset(*family, networks).create(&mut before);
        }
        let mut bytes = commit(&mut self.tables, before, &plan.before)?;

        if plan.add_link {
            self.links.add_dummy(LINK)?;
        }
        if !plan.unbind.is_empty() {
            let link = self.link()?;
            for ip in &plan.unbind {
                self.links.delete_address(address(link, *ip))?;
            }
        }

        bytes += self.balancer.apply(&plan.ops)?;
        if !plan.bind.is_empty() {
            let link = self.link()?;
            for ip in &plan.bind {
                self.links.replace_address(address(link, *ip))?;
            }
        }

        bytes += commit(&mut self.tables, Batch::new(), &plan.after)?;
        Ok(bytes)
    }

    fn link(&mut self) -> Result<u32, rt::Error> {
        let link = self.links.link(LINK)?.ok_or_else(|| rt::Error {
            operation: "look up",
            object: format!("link {LINK}"),
            source: nix::errno::Errno::ENODEV.into(),
            hint: None,
        })?;
        Ok(link.index)
    }
}

pub(super) fn address(link: u32, ip: IpAddr) -> Address {
    Address {
        link,
        net: IpNet::from(ip),
    }
}

pub(super) fn commit(
    socket: &mut Socket,
    mut batch: Batch,
    elements: &Elements,
) -> Result<usize, nft::Error> {
    for element_key in &elements.deletes {
        element_key.delete(&layout::table(element_key.family()), &mut batch);
    }
    for (element_key, name) in &elements.adds {
        element_key.add(
            Value::Member,
            name,
            &layout::table(element_key.family()),
            &mut batch,
        );
    }

    if batch.is_empty() {
        return Ok(0);
    }

    let bytes = batch.len();
    socket.commit(batch)?;
    Ok(bytes)
}
