//! Restricts the clients of a socket, with a filter that the kernel runs on each packet (classic BPF).
//!
//! A process can only close an accepted connection, not ignore it. The filter drops packets earlier, as
//! policy `Local` and source ranges require.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use socket2::SockFilter;

/// Where a frontend listens, and for which clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SocketFilter {
    /// The only networks from which clients may connect, including this node.
    pub(crate) sources: Option<Box<[IpNet]>>,
    pub(crate) from: AllowedClients,
    /// The addresses that serve a node port; all addresses if unset. The kernel refuses connections to
    /// others.
    pub(crate) at: Option<Box<[IpAddr]>>,
}

/// The clients that are allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AllowedClients {
    AllClients,
    /// This node, and these networks.
    Inside(Box<[IpNet]>),
    NoClient,
}

impl fmt::Display for SocketFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.from {
            AllowedClients::AllClients => f.write_str("for all clients")?,
            AllowedClients::Inside(networks) => {
                f.write_str("for this node")?;
                for net in networks {
                    write!(f, " {net}")?;
                }
            }
            AllowedClients::NoClient => f.write_str("for no client")?,
        }

        if let Some(networks) = &self.sources {
            f.write_str(" from")?;
            for net in networks {
                write!(f, " {net}")?;
            }
        }

        if let Some(addresses) = &self.at {
            f.write_str(" on")?;
            for ip in addresses {
                write!(f, " {ip}")?;
            }
        }

        Ok(())
    }
}

impl SocketFilter {
    /// The filter for a socket, or `None` if it accepts all packets. The kernel rejects filters that are too
    /// long (`BPF_MAXINSNS`) instead of truncating them.
    pub(crate) fn filter(&self, ipv6: bool) -> Option<Vec<SockFilter>> {
        if self.from == AllowedClients::NoClient {
            return Some(vec![instruction(RETURN, 0, 0, DROP)]);
        }

        let mut filter = Vec::new();
        if let Some(networks) = &self.sources {
            filter = only_from(networks, ipv6);
        }

        match &self.from {
            AllowedClients::AllClients | AllowedClients::NoClient if filter.is_empty() => return None,
            AllowedClients::AllClients | AllowedClients::NoClient => {
                filter.push(instruction(RETURN, 0, 0, ACCEPT))
            }
            AllowedClients::Inside(networks) => {
                filter.extend([
                    instruction(LOAD_WORD, 0, 0, INTERFACE),
                    instruction(JUMP_IF_EQUAL, 0, 1, svcnet_netlink::local::LOOPBACK),
                    instruction(RETURN, 0, 0, ACCEPT),
                ]);
                for net in networks.iter().filter(|net| net.addr().is_ipv6() == ipv6) {
                    compare(net, instruction(RETURN, 0, 0, ACCEPT), &mut filter);
                }
                filter.push(instruction(RETURN, 0, 0, DROP));
            }
        }

        Some(filter)
    }
}

/// Drops packets from outside these networks. Other packets continue after the last instruction.
fn only_from(networks: &[IpNet], ipv6: bool) -> Vec<SockFilter> {
    // Build the filter from the end, since each match jumps over the following ones.
    let mut tail = vec![instruction(RETURN, 0, 0, DROP)];
    for net in networks.iter().rev().filter(|net| net.addr().is_ipv6() == ipv6) {
        let skip = u32::try_from(tail.len()).unwrap_or(u32::MAX);
        let mut instructions = Vec::new();
        compare(net, instruction(JUMP, 0, 0, skip), &mut instructions);
        instructions.append(&mut tail);
        tail = instructions;
    }
    tail
}

// Numbers from `include/uapi/linux/filter.h` and `bpf_common.h`.
/// `BPF_LD | BPF_W | BPF_ABS`
const LOAD_WORD: u16 = 0x20;
/// `BPF_ALU | BPF_AND | BPF_K`
const AND: u16 = 0x54;
/// `BPF_JMP | BPF_JEQ | BPF_K`
const JUMP_IF_EQUAL: u16 = 0x15;
/// `BPF_JMP | BPF_JA`
const JUMP: u16 = 0x05;
/// `BPF_RET | BPF_K`
const RETURN: u16 = 0x06;
/// `SKF_AD_OFF + SKF_AD_IFINDEX`: the incoming link, which is loopback for packets of this node to itself.
const INTERFACE: u32 = (-0x1000_i32 + 8).cast_unsigned();
/// `SKF_NET_OFF`: start of the IP header.
const NETWORK_HEADER: u32 = (-0x10_0000_i32).cast_unsigned();
/// Length of the packet to keep.
const ACCEPT: u32 = u32::MAX;
const DROP: u32 = 0;

fn instruction(code: u16, jump_true: u8, jump_false: u8, value: u32) -> SockFilter {
    SockFilter::new(code, jump_true, jump_false, value)
}

/// Offset of the source address in the IP header.
fn source_offset(ipv6: bool) -> u32 {
    if ipv6 { 8 } else { 12 }
}

/// A 32-bit word of the source address that a prefix covers.
struct MaskedWord {
    offset: u32,
    value: u32,
    mask: u32,
}

/// Runs `then` if the source address is in the network, and continues after it otherwise.
fn compare(net: &IpNet, then: SockFilter, filter: &mut Vec<SockFilter>) {
    let offset = source_offset(net.addr().is_ipv6());
    let (address, mask): (Vec<u8>, Vec<u8>) = match (net.network(), net.netmask()) {
        (IpAddr::V4(address), IpAddr::V4(mask)) => (address.octets().into(), mask.octets().into()),
        (IpAddr::V6(address), IpAddr::V6(mask)) => (address.octets().into(), mask.octets().into()),
        _ => return,
    };

    let mut parts = Vec::new();
    for (word, (value, mask)) in (0..).zip(words(&address).zip(words(&mask))) {
        if mask != 0 {
            parts.push(MaskedWord {
                offset: NETWORK_HEADER + offset + word * 4,
                value,
                mask,
            });
        }
    }

    for (index, part) in parts.iter().enumerate() {
        // Three instructions for each of the following words, and one for `then`.
        let rest = u8::try_from((parts.len() - index - 1) * 3 + 1).unwrap_or(u8::MAX);
        filter.push(instruction(LOAD_WORD, 0, 0, part.offset));
        filter.push(instruction(AND, 0, 0, part.mask));
        filter.push(instruction(JUMP_IF_EQUAL, 0, rest, part.value));
    }

    filter.push(then);
}

/// The bytes as big-endian 32-bit words.
fn words(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.as_chunks().0.iter().copied().map(u32::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(networks: &[&str]) -> Box<[IpNet]> {
        networks.iter().map(|net| net.parse().unwrap()).collect()
    }

    fn program_length(sources: Option<&[&str]>, from: AllowedClients, ipv6: bool) -> Option<usize> {
        let filter = SocketFilter {
            sources: sources.map(networks),
            from,
            at: None,
        };
        filter.filter(ipv6).map(|filter| filter.len())
    }

    #[test]
    fn each_source_network_takes_a_few_instructions() {
        assert_eq!(program_length(None, AllowedClients::AllClients, false), None);
        assert_eq!(
            program_length(Some(&["10.0.0.0/8"]), AllowedClients::NoClient, false),
            Some(1)
        );

        let three = AllowedClients::Inside(networks(&["10.0.0.0/8", "0.0.0.0/0", "fd00::/48"]));
        assert_eq!(program_length(None, three, false), Some(3 + 4 + 1 + 1));

        let two = AllowedClients::Inside(networks(&["10.0.0.0/8", "fd00::/48"]));
        assert_eq!(program_length(None, two.clone(), true), Some(3 + 7 + 1));

        let sources = ["10.0.0.0/8", "fd00::/32"];
        assert_eq!(
            program_length(Some(&sources), AllowedClients::AllClients, false),
            Some(4 + 1 + 1)
        );
        assert_eq!(
            program_length(Some(&sources), two, false),
            Some(4 + 1 + 3 + 4 + 1)
        );
    }
}
