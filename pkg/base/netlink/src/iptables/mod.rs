//! Drop policies and chains of legacy iptables, which nf_tables does not list. Layouts as in
//! `include/uapi/linux/netfilter_ipv4/ip_tables.h`, `netfilter_ipv6/ip6_tables.h` and `netfilter/x_tables.h`.

mod chains;

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use ipnet::IpNet;
use socket2::{Domain, Protocol, Socket, Type};

use crate::attr::{u16_at, u32_at};
use crate::nft::Family;

pub use chains::{legacy_chains, remove_legacy_chains};

/// `IPT_SO_GET_INFO`, `IP6T_SO_GET_INFO`
const GET_INFO: libc::c_int = 64;
/// `IPT_SO_GET_ENTRIES`, `IP6T_SO_GET_ENTRIES`
const GET_ENTRIES: libc::c_int = 65;
/// `struct ipt_getinfo`
const INFO_LENGTH: usize = 84;
// Offsets of the fields of `struct ipt_getinfo`.
const INFO_VALID_HOOKS_AT: usize = 32;
const INFO_HOOK_ENTRY_AT: usize = 36;
const INFO_UNDERFLOW_AT: usize = 56;
const INFO_NUM_ENTRIES_AT: usize = 76;
const INFO_SIZE_AT: usize = 80;
/// `struct xt_entry_target` before its data
const TARGET_HEADER: usize = 32;
/// `struct ipt_get_entries` before the entries
const ENTRIES_HEADER: usize = 40;
/// The chains of the table `filter` by hook.
const CHAINS: [Option<&str>; 5] = [None, Some("INPUT"), Some("FORWARD"), Some("OUTPUT"), None];

/// A chain of the table `filter` whose policy is DROP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropPolicy {
    /// `INPUT`, `FORWARD` or `OUTPUT`.
    pub chain: &'static str,
    /// Packets dropped by the policy.
    pub packets: u64,
    /// Source networks that a rule of the chain accepts.
    pub accepted: Vec<IpNet>,
}

/// The chains of legacy iptables whose policy is DROP, in the calling thread's network namespace.
pub fn legacy_drop_policies(family: Family) -> io::Result<Vec<DropPolicy>> {
    let Some(table) = Table::read(family, "filter")? else {
        return Ok(Vec::new());
    };
    Ok(policies(family, &table.info, table.entries()))
}

/// A table as the kernel returns it.
struct Table {
    socket: Socket,
    /// `struct ipt_getinfo`
    info: [u8; INFO_LENGTH],
    /// `struct ipt_get_entries`
    listing: Vec<u8>,
}

impl Table {
    /// `None` if the table does not exist.
    fn read(family: Family, name: &str) -> io::Result<Option<Self>> {
        let (names, domain) = match family {
            Family::Ip => ("/proc/thread-self/net/ip_tables_names", Domain::IPV4),
            Family::Ip6 => ("/proc/thread-self/net/ip6_tables_names", Domain::IPV6),
        };

        // A request for a missing table would create it.
        let names = std::fs::read_to_string(names).unwrap_or_default();
        if !names.lines().any(|known| known == name) {
            return Ok(None);
        }

        let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
        let mut info = [0; INFO_LENGTH];
        info[..name.len()].copy_from_slice(name.as_bytes());
        read(&socket, family, GET_INFO, &mut info)?;

        let size = u32_at(&info, INFO_SIZE_AT).unwrap_or_default();
        let mut listing = vec![0; ENTRIES_HEADER + size as usize];
        listing[..name.len()].copy_from_slice(name.as_bytes());
        listing[32..36].copy_from_slice(&size.to_ne_bytes());
        read(&socket, family, GET_ENTRIES, &mut listing)?;

        Ok(Some(Self {
            socket,
            info,
            listing,
        }))
    }

    fn entries(&self) -> &[u8] {
        self.listing.get(ENTRIES_HEADER..).unwrap_or_default()
    }
}

/// Offsets in `struct ipt_entry` and `struct ip6t_entry`.
struct Layout {
    /// Length of an address. The entry begins with source, destination, and their masks.
    address: usize,
    /// `target_offset`, followed by `next_offset`.
    offsets: usize,
    counters: usize,
}

impl Layout {
    fn of(family: Family) -> Self {
        match family {
            Family::Ip => Self {
                address: 4,
                offsets: 88,
                counters: 96,
            },
            Family::Ip6 => Self {
                address: 16,
                offsets: 140,
                counters: 152,
            },
        }
    }

    /// The verdict of an entry with the standard target.
    fn verdict(&self, entry: &[u8]) -> Option<i32> {
        // `struct xt_entry_target`: the standard target has an empty name, and the verdict follows.
        let target = entry.get(offset_at(entry, self.offsets)?..)?;
        if *target.get(2)? != 0 {
            return None;
        }
        u32_at(target, TARGET_HEADER).map(u32::cast_signed)
    }

    fn source(&self, entry: &[u8]) -> Option<IpNet> {
        let address = self.address_at(entry, 0)?;
        let mask = self.address_at(entry, 2 * self.address)?;
        IpNet::with_netmask(address, mask).ok()
    }

    fn address_at(&self, entry: &[u8], at: usize) -> Option<IpAddr> {
        crate::attr::ip(entry.get(at..at + self.address)?)
    }
}

fn policies(family: Family, info: &[u8], entries: &[u8]) -> Vec<DropPolicy> {
    let layout = Layout::of(family);
    let valid_hooks = u32_at(info, INFO_VALID_HOOKS_AT).unwrap_or_default();

    (0..CHAINS.len())
        .filter(|hook| valid_hooks & (1 << hook) != 0)
        .filter_map(|hook| drop_policy(&layout, info, entries, hook))
        .collect()
}

/// The last entry of a chain is its policy. `hook_entry` and `underflow` are the offsets of the first and the
/// last one.
fn drop_policy(layout: &Layout, info: &[u8], entries: &[u8], hook: usize) -> Option<DropPolicy> {
    // -NF_DROP - 1, -NF_ACCEPT - 1
    const DROP: i32 = -1;
    const ACCEPT: i32 = -2;

    let chain = CHAINS[hook]?;
    let last = u32_at(info, INFO_UNDERFLOW_AT + 4 * hook)? as usize;
    let policy = entries.get(last..)?;
    if layout.verdict(policy)? != DROP {
        return None;
    }
    let packets = policy.get(layout.counters..layout.counters + 8)?;

    let mut accepted = Vec::new();
    let mut at = u32_at(info, INFO_HOOK_ENTRY_AT + 4 * hook)? as usize;
    while at < last {
        let entry = entries.get(at..)?;
        if layout.verdict(entry) == Some(ACCEPT)
            && let Some(source) = layout.source(entry)
        {
            accepted.push(source);
        }
        // Guards against an entry of length zero.
        at += offset_at(entry, layout.offsets + 2)?.max(1);
    }

    Some(DropPolicy {
        chain,
        packets: u64::from_ne_bytes(packets.try_into().ok()?),
        accepted,
    })
}

/// Reads one of the 16-bit offsets of an entry.
fn offset_at(entry: &[u8], at: usize) -> Option<usize> {
    u16_at(entry, at).map(usize::from)
}

fn socket_level(family: Family) -> libc::c_int {
    match family {
        Family::Ip => libc::IPPROTO_IP,
        Family::Ip6 => libc::IPPROTO_IPV6,
    }
}

fn read(socket: &Socket, family: Family, option: libc::c_int, buffer: &mut [u8]) -> io::Result<()> {
    let level = socket_level(family);
    let mut length = libc::socklen_t::try_from(buffer.len()).map_err(io::Error::other)?;

    // SAFETY: the kernel reads and writes at most `length` bytes of `buffer`, which is that long and lives
    // through the call.
    let outcome = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            buffer.as_mut_ptr().cast(),
            &raw mut length,
        )
    };

    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_tables_have_no_policies() {
        let mut info = [0xff; INFO_LENGTH];
        assert_eq!(policies(Family::Ip, &info, &[0; 500]), []);
        info[56..76].fill(0);
        assert_eq!(policies(Family::Ip6, &info, &[0; 100]), []);
        assert_eq!(policies(Family::Ip6, &info[..40], &[0; 500]), []);
    }
}
