//! Encodes and decodes the structs of `bpf/flow_cache.c`. The loader rejects maps whose sizes differ from
//! these.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use svcnet_netlink::conntrack::Tuple;
use svcnet_netlink::link::Mac;

pub(crate) type TupleBytes = [u8; 40];
pub(crate) type FlowBytes = [u8; 184];
pub(crate) type StateBytes = [u8; 40];

/// The headers before a packet, as in `struct frame`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame(pub(crate) [u8; 68]);

/// The addresses of an Ethernet header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Macs {
    pub(crate) destination: Mac,
    pub(crate) source: Mac,
}

/// The addresses of the outer IP header of a VXLAN packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tunnel {
    pub(crate) source: Ipv4Addr,
    pub(crate) destination: Ipv4Addr,
}

/// A packet that left the node by the normal path and made its flow reach the threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Observation {
    /// The tuple after NAT.
    pub(crate) tuple: Tuple,
    pub(crate) link: u32,
    pub(crate) is_encapsulated: bool,
    pub(crate) header: Frame,
}

/// The properties that an arriving packet must match besides its tuple.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ingress {
    pub(crate) link: u32,
    pub(crate) macs: Macs,
    /// The outer addresses, if the cache may decapsulate the packets itself.
    pub(crate) tunnel: Option<Tunnel>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Into the pod behind this link.
    Pod(u32),
    /// To the observed link.
    Link,
    /// To the observed link, with the observed VXLAN header.
    Encapsulated,
}

/// One direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Flow {
    /// The tuple before NAT.
    pub(crate) tuple: Tuple,
    pub(crate) ingress: Ingress,
    pub(crate) exit: Exit,
    /// The template for forwarded packets.
    pub(crate) observed: Observation,
    /// Whether the flow is that of the self-test, whose verification does not expire.
    pub(crate) is_self_test: bool,
}

/// The counters and flags that the programs record for a flow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    pub(crate) is_closing: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) epoch: u64,
    /// The end of the lease, on the monotonic clock. Zero while there are no flows.
    pub(crate) expires_ns: u64,
    /// Packets per second.
    pub(crate) threshold: u16,
    pub(crate) underlay: u32,
    pub(crate) vni: u32,
    pub(crate) vxlan_port: u16,
    pub(crate) bridge: u32,
    pub(crate) vxlan: u32,
}

/// The bytes at an offset; zeros if there are too few.
fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes
        .get(offset..)
        .and_then(<[u8]>::first_chunk)
        .copied()
        .unwrap_or([0; N])
}

/// Concatenates fields, and pads them with zeros.
fn join<const N: usize>(fields: &[&[u8]]) -> [u8; N] {
    let mut bytes = [0; N];
    for (to, from) in bytes.iter_mut().zip(fields.iter().copied().flatten()) {
        *to = *from;
    }
    bytes
}

fn encode_address(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(ip) => join(&[&ip.octets()]),
        IpAddr::V6(ip) => ip.octets(),
    }
}

pub(crate) fn encode_tuple(tuple: &Tuple) -> TupleBytes {
    join(&[
        &encode_address(tuple.source.ip()),
        &encode_address(tuple.destination.ip()),
        &tuple.source.port().to_be_bytes(),
        &tuple.destination.port().to_be_bytes(),
        &[tuple.protocol, tuple.source.is_ipv6().into()],
    ])
}

/// The index of a flow in the map `svcnet_ports`.
pub(crate) fn port_slot(tuple: &Tuple) -> u32 {
    u32::from(tuple.source.port() ^ tuple.destination.port()) % 4096
}

fn decode_socket_address(bytes: &TupleBytes, address_offset: usize, port_offset: usize) -> SocketAddr {
    let ip: IpAddr = match bytes[37] {
        0 => field::<4>(bytes, address_offset).into(),
        _ => field::<16>(bytes, address_offset).into(),
    };
    SocketAddr::new(ip, u16::from_be_bytes(field(bytes, port_offset)))
}

fn decode_tuple(bytes: &TupleBytes) -> Tuple {
    Tuple {
        source: decode_socket_address(bytes, 0, 32),
        destination: decode_socket_address(bytes, 16, 34),
        protocol: bytes[36],
    }
}

impl Frame {
    const ETHERNET: usize = 2;
    const ADDRESSES: usize = 28;
    const INNER: usize = 52;

    pub(crate) fn macs(&self) -> Macs {
        self.macs_at(Self::ETHERNET)
    }

    pub(crate) fn inner_macs(&self) -> Macs {
        self.macs_at(Self::INNER)
    }

    pub(crate) fn tunnel(&self) -> Tunnel {
        Tunnel {
            source: field::<4>(&self.0, Self::ADDRESSES).into(),
            destination: field::<4>(&self.0, Self::ADDRESSES + 4).into(),
        }
    }

    fn macs_at(&self, offset: usize) -> Macs {
        Macs {
            destination: field(&self.0, offset),
            source: field(&self.0, offset + 6),
        }
    }
}

#[cfg(test)]
impl Frame {
    pub(crate) fn plain(macs: Macs) -> Self {
        let mut frame = Self([0; 68]);
        frame.write_pair(Self::ETHERNET, &macs.destination, &macs.source);
        frame
    }

    pub(crate) fn encapsulated(outer: Macs, tunnel: Tunnel, inner: Macs) -> Self {
        let mut frame = Self::plain(outer);
        frame.write_pair(
            Self::ADDRESSES,
            &tunnel.source.octets(),
            &tunnel.destination.octets(),
        );
        frame.write_pair(Self::INNER, &inner.destination, &inner.source);
        frame
    }

    fn write_pair(&mut self, offset: usize, first: &[u8], second: &[u8]) {
        let both = [first, second].concat();
        self.0[offset..offset + both.len()].copy_from_slice(&both);
    }
}

impl Observation {
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        Self {
            tuple: decode_tuple(&field(bytes, 0)),
            link: u32::from_ne_bytes(field(bytes, 40)),
            is_encapsulated: field(bytes, 44) != [0; 4],
            header: Frame(field(bytes, 48)),
        }
    }
}

impl Flow {
    /// The offset of the fields that the agent sets.
    const EXIT: usize = 40;

    pub(crate) fn encode(&self) -> FlowBytes {
        let Self {
            ingress, observed, ..
        } = self;
        let (exit, out_link) = match self.exit {
            Exit::Pod(link) => (0, link),
            Exit::Link => (1, observed.link),
            Exit::Encapsulated => (2, observed.link),
        };
        let tunnel = ingress.tunnel.unwrap_or(Tunnel {
            source: Ipv4Addr::UNSPECIFIED,
            destination: Ipv4Addr::UNSPECIFIED,
        });

        join(&[
            &[0; Self::EXIT],
            &[
                exit,
                (self.tuple != observed.tuple).into(),
                self.is_self_test.into(),
                0,
            ],
            &ingress.link.to_ne_bytes(),
            &out_link.to_ne_bytes(),
            &tunnel.source.octets(),
            &tunnel.destination.octets(),
            &ingress.macs.destination,
            &ingress.macs.source,
            &encode_tuple(&observed.tuple),
            &observed.header.0,
        ])
    }
}

impl Usage {
    pub(crate) fn decode(bytes: &FlowBytes) -> Self {
        Self {
            packets: u64::from_ne_bytes(field(bytes, 8)),
            bytes: u64::from_ne_bytes(field(bytes, 16)),
            is_closing: bytes[38] != 0,
        }
    }
}

impl State {
    pub(crate) fn encode(&self) -> StateBytes {
        // Sampling keeps the observer cheap. Eight samples are enough to exclude short connections.
        let sampling: u16 = 1 << (self.threshold / 8).clamp(1, 16).ilog2();
        join(&[
            &self.epoch.to_ne_bytes(),
            &self.expires_ns.to_ne_bytes(),
            &(self.threshold / sampling).to_ne_bytes(),
            &(sampling - 1).to_ne_bytes(),
            &self.underlay.to_ne_bytes(),
            &(self.vni << 8).to_be_bytes(),
            &self.vxlan_port.to_be_bytes(),
            &[0, 0],
            &self.bridge.to_ne_bytes(),
            &self.vxlan.to_ne_bytes(),
        ])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tuples_decode_as_they_were_encoded(
            addresses: [[u8; 16]; 2], ports: [u16; 2], protocol: u8, is_ipv6: bool,
        ) {
            let [source, destination] = [0, 1].map(|end| {
                let bytes = addresses[end];
                let ip: IpAddr = if is_ipv6 { bytes.into() } else { field::<4>(&bytes, 0).into() };
                SocketAddr::new(ip, ports[end])
            });
            let tuple = Tuple { source, destination, protocol };
            prop_assert_eq!(decode_tuple(&encode_tuple(&tuple)), tuple);
        }
    }
}
