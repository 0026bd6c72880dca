//! Offloads that a network card would perform: checksums, and TCP segmentation and coalescing. Packets of the
//! tun device begin with a `struct virtio_net_hdr` (`include/uapi/linux/virtio_net.h`).

use svcnet_netlink::ip_protocol::TCP;

pub(super) const HEADER: usize = 10;
const NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;

const TCP_MIN: usize = 20;
/// Offsets in the TCP header.
const SEQUENCE: usize = 4;
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN: u8 = 1;
const PSH: u8 = 8;
const ACK: u8 = 16;

/// Splits one read from the tun device into complete IP packets, and calls `each` for them. Returns `None` if
/// it is malformed.
pub(super) fn split(read: &mut [u8], scratch: &mut Vec<u8>, mut each: impl FnMut(&[u8])) -> Option<()> {
    let (header, packet) = read.split_first_chunk_mut::<HEADER>()?;
    let size = header_field(header, 4);
    let start = header_field(header, 6);
    let offset = header_field(header, 8);

    if header[1] == GSO_NONE {
        if header[0] & NEEDS_CHECKSUM != 0 {
            // The field holds the sum of the pseudo-header. To UDP, 0 would mean that there is no checksum.
            let checksum = match !sum(packet.get(start..)?, 0) {
                0 => 0xffff,
                checksum => checksum,
            };
            let field = packet.get_mut(start + offset..)?.first_chunk_mut()?;
            *field = checksum.to_be_bytes();
        }
        each(packet);
        return Some(());
    }

    let (headers, payload) = packet.split_at_checked(headers_length(packet, start)?)?;
    let sequence = sequence(headers, start);
    if size == 0 {
        return None;
    }
    let parts = payload.chunks(size);
    let last = parts.len().checked_sub(1)?;

    for (number, part) in parts.enumerate() {
        scratch.clear();
        scratch.extend_from_slice(headers);
        scratch.extend_from_slice(part);

        if is_ipv4(scratch) {
            let id = u16::from_be_bytes([headers[4], headers[5]]).wrapping_add(number as u16);
            scratch[4..6].copy_from_slice(&id.to_be_bytes());
        }
        set_length(scratch, start);

        let sequence = sequence.wrapping_add((number * size) as u32);
        scratch[start + SEQUENCE..][..4].copy_from_slice(&sequence.to_be_bytes());
        if number != last {
            scratch[start + FLAGS] &= !(FIN | PSH);
        }

        scratch[start + CHECKSUM..][..2].fill(0);
        let checksum = !sum(&scratch[start..], pseudo_header(scratch, start));
        scratch[start + CHECKSUM..][..2].copy_from_slice(&checksum.to_be_bytes());

        each(scratch);
    }

    Some(())
}

fn header_field(header: &[u8; HEADER], at: usize) -> usize {
    usize::from(u16::from_ne_bytes([header[at], header[at + 1]]))
}

/// Coalesces consecutive segments of a TCP connection, so that the kernel handles them as one packet. Like
/// the kernel's WireGuard, it relies on the authentication of the packets instead of their checksums.
#[derive(Default)]
pub(super) struct Coalescer {
    /// A header for the tun device, and a packet.
    pending: Vec<u8>,
    /// Set if the pending packet is a segment.
    first: Option<Segment>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Segment {
    /// The offset of the TCP header.
    start: usize,
    /// The length of the IP and TCP headers.
    headers: usize,
    /// The length of the payload.
    payload: usize,
}

impl Coalescer {
    /// Adds an IP packet. Calls `write` with the pending packet if the two cannot be coalesced.
    pub(super) fn push(&mut self, packet: &[u8], write: impl FnOnce(&[u8])) {
        let segment = Segment::of(packet);
        if let Some(segment) = segment
            && self.is_continued_by(packet, segment)
        {
            self.pending.extend_from_slice(&packet[segment.headers..]);
            self.pending[HEADER + segment.start + FLAGS] = packet[segment.start + FLAGS];
            return;
        }

        self.flush(write);
        self.pending.resize(HEADER, 0);
        self.pending.extend_from_slice(packet);
        self.first = segment;
    }

    fn is_continued_by(&self, next: &[u8], segment: Segment) -> bool {
        let Some(first) = self.first else {
            return false;
        };
        let Some(pending) = self.pending.get(HEADER..) else {
            return false;
        };

        let Segment { start, headers, .. } = first;
        let payload_length = pending.len() - headers;
        segment.start == start
            && segment.headers == headers
            && segment.payload <= first.payload
            && payload_length.is_multiple_of(first.payload)
            && pending.len() + segment.payload <= usize::from(u16::MAX)
            && pending[start + FLAGS] == ACK
            && sequence(next, start) == sequence(pending, start).wrapping_add(payload_length as u32)
            && same_ip_header(pending, next, start)
            && same_tcp_header(&pending[start..headers], &next[start..headers])
    }

    /// Calls `write` with the pending packet, if there is one.
    pub(super) fn flush(&mut self, write: impl FnOnce(&[u8])) {
        let Some((header, packet)) = self.pending.split_first_chunk_mut::<HEADER>() else {
            return;
        };

        let first = self.first.take();
        if let Some(first) = first
            && packet.len() > first.headers + first.payload
        {
            set_length(packet, first.start);
            let partial = sum(&[], pseudo_header(packet, first.start));
            packet[first.start + CHECKSUM..][..2].copy_from_slice(&partial.to_be_bytes());
            header[0] = NEEDS_CHECKSUM;
            header[1] = if is_ipv4(packet) { GSO_TCPV4 } else { GSO_TCPV6 };
            let fields = [first.headers, first.payload, first.start, CHECKSUM];
            header[2..].copy_from_slice(fields.map(|field| (field as u16).to_ne_bytes()).as_flattened());
        }

        write(&self.pending);
        self.pending.clear();
    }
}

impl Segment {
    /// Parses a plain data segment. Returns `None` for IP options, extension headers or fragments.
    fn of(packet: &[u8]) -> Option<Self> {
        let start = match *packet {
            [0x45, _, _, _, _, _, 0x40, 0, _, TCP, ..] => 20,
            [0x60..=0x6f, _, _, _, _, _, TCP, ..] => 40,
            _ => return None,
        };

        let headers = headers_length(packet, start)?;
        let payload = packet.len() - headers;
        if payload == 0 || packet[start + FLAGS] & !PSH != ACK {
            return None;
        }

        Some(Self {
            start,
            headers,
            payload,
        })
    }
}

/// Compares IP headers of `length` bytes, except for the length, the ID and the checksum.
fn same_ip_header(a: &[u8], b: &[u8], length: usize) -> bool {
    if is_ipv4(b) {
        a[..2] == b[..2] && a[6..10] == b[6..10] && a[12..length] == b[12..length]
    } else {
        a[..4] == b[..4] && a[6..length] == b[6..length]
    }
}

/// Compares TCP headers, except for the sequence number, the flags and the checksum.
fn same_tcp_header(a: &[u8], b: &[u8]) -> bool {
    a[..SEQUENCE] == b[..SEQUENCE]
        && a[SEQUENCE + 4..FLAGS] == b[SEQUENCE + 4..FLAGS]
        && a[FLAGS + 1..CHECKSUM] == b[FLAGS + 1..CHECKSUM]
        && a[CHECKSUM + 2..] == b[CHECKSUM + 2..]
}

/// The length of the IP and TCP headers, if the packet holds them.
fn headers_length(packet: &[u8], start: usize) -> Option<usize> {
    let tcp = usize::from(packet.get(start + 12)? >> 4) * 4;
    let ip_min = if is_ipv4(packet) { 20 } else { 40 };
    if start < ip_min || tcp < TCP_MIN || start + tcp > packet.len() {
        return None;
    }
    Some(start + tcp)
}

fn is_ipv4(packet: &[u8]) -> bool {
    packet[0] >> 4 == 4
}

fn sequence(packet: &[u8], start: usize) -> u32 {
    let bytes = packet[start + SEQUENCE..].first_chunk();
    bytes.copied().map_or(0, u32::from_be_bytes)
}

/// Makes the IP header, of `start` bytes, agree with the length of the packet.
fn set_length(packet: &mut [u8], start: usize) {
    let length = packet.len() as u16;
    if is_ipv4(packet) {
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        packet[10..12].fill(0);
        let checksum = !sum(&packet[..start], 0);
        packet[10..12].copy_from_slice(&checksum.to_be_bytes());
    } else {
        packet[4..6].copy_from_slice(&length.wrapping_sub(40).to_be_bytes());
    }
}

fn pseudo_header(packet: &[u8], start: usize) -> u64 {
    let addresses = if is_ipv4(packet) { 12..20 } else { 8..40 };
    u64::from(sum(&packet[addresses], 0)) + u64::from(TCP) + (packet.len() - start) as u64
}

/// The ones' complement sum of 16-bit words (RFC 1071). It adds 32 bits at a time in the host's byte order,
/// which the compiler vectorizes.
fn sum(bytes: &[u8], initial: u64) -> u16 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);

    let total: u64 = words
        .iter()
        .map(|word| u64::from(u32::from_ne_bytes(*word)))
        .sum();
    let native = fold_carries(total + u64::from(u32::from_ne_bytes(last)));
    fold_carries(u64::from(u16::from_be(native)) + initial)
}

fn fold_carries(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ip_header_length(is_v4: bool) -> usize {
        if is_v4 { 20 } else { 40 }
    }

    /// Builds a TCP GSO packet as the tun device delivers it.
    fn gso_packet(is_v4: bool, payload: &[u8], size: u16) -> Vec<u8> {
        let ip = if is_v4 {
            vec![
                0x45, 0, 0, 0, 0, 7, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2,
            ]
        } else {
            [&[0x60, 0, 0, 0, 0, 0, TCP, 64][..], &[1; 16], &[2; 16]].concat()
        };
        let tcp = [
            // Ports, sequence number and acknowledgement number.
            &[0, 80, 1, 0, 255, 255, 255, 0, 0, 0, 0, 9][..],
            // Data offset, flags, window, checksum and urgent pointer.
            &[0x50, ACK | PSH, 1, 0, 0, 0, 0, 0],
        ]
        .concat();

        let start = ip.len();
        let mut packet = [&ip[..], &tcp, payload].concat();
        set_length(&mut packet, start);
        let partial = sum(&[], pseudo_header(&packet, start));
        packet[start + CHECKSUM..][..2].copy_from_slice(&partial.to_be_bytes());

        let fields = [start as u16 + 20, size, start as u16, 16].map(u16::to_ne_bytes);
        let kind = [NEEDS_CHECKSUM, if is_v4 { GSO_TCPV4 } else { GSO_TCPV6 }];
        [&kind[..], fields.as_flattened(), &packet].concat()
    }

    fn segments(read: &[u8]) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        split(&mut read.to_vec(), &mut Vec::new(), |segment| {
            all.push(segment.to_vec())
        });
        all
    }

    fn coalesce(segments: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut coalescer = Coalescer::default();
        let mut all = Vec::new();
        for segment in segments {
            coalescer.push(segment, |packet| all.push(packet.to_vec()));
        }
        coalescer.flush(|packet| all.push(packet.to_vec()));
        all
    }

    #[test]
    fn the_sum_is_that_of_the_example_in_rfc_1071() {
        assert_eq!(sum(&[0, 1, 0xf2, 3, 0xf4, 0xf5, 0xf6, 0xf7], 0), 0xddf2);
        assert_eq!(sum(&[0, 1, 0xf2], 0), 0xf201);
    }

    #[test]
    fn segments_after_a_gap_or_of_another_connection_stay_apart() {
        let mut all = segments(&gso_packet(true, &[7; 500], 100));
        all.remove(1);
        assert_eq!(coalesce(&all).len(), 2);

        all[3][21] = 81;
        assert_eq!(coalesce(&all).len(), 3);
    }

    proptest! {
        #[test]
        fn joining_undoes_splitting(
            is_v4: bool,
            payload in prop::collection::vec(any::<u8>(), 301..2000),
            size in 50u16..300,
        ) {
            let read = gso_packet(is_v4, &payload, size);
            let start = ip_header_length(is_v4);
            let segments = segments(&read);

            prop_assert_eq!(segments.len(), payload.len().div_ceil(size.into()));
            for segment in &segments {
                prop_assert_eq!(sum(&segment[start..], pseudo_header(segment, start)), 0xffff);
                prop_assert!(!is_v4 || sum(&segment[..start], 0) == 0xffff);
            }

            prop_assert_eq!(coalesce(&segments), [read]);
        }

        #[test]
        fn damaged_packets_cause_no_panic(is_v4: bool, at in 0usize..70, byte: u8, length in 0usize..300) {
            let mut read = gso_packet(is_v4, &[7; 250], 100);
            let intact = segments(&read);

            read[at] = byte;
            read.truncate(length);
            prop_assert!(segments(&read).len() <= length);

            let mut damaged = intact[1].clone();
            damaged[at] = byte;
            damaged.truncate(length);
            prop_assert!(coalesce(&[intact[0].clone(), damaged, intact[2].clone()]).len() <= 3);
        }
    }
}
