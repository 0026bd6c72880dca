//! Entry points for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.
#![allow(clippy::expect_used, reason = "panics are findings")]

use super::offload::{Coalescer, split};

/// Splits the input as one read of the tun device, and joins it as packets of a peer, each preceded by its
/// length in one byte.
pub fn offload(data: &[u8]) {
    let mut segments = Vec::new();
    split(&mut data.to_vec(), &mut Vec::new(), |segment| {
        segments.push(segment.to_vec())
    });
    round_trip(&segments);

    let mut packets = Vec::new();
    let mut rest = data;
    while let Some((&length, after)) = rest.split_first() {
        let (packet, following) = after.split_at(usize::from(length).min(after.len()));
        packets.push(packet.to_vec());
        rest = following;
    }
    round_trip(&packets);
}

/// Joining packets and splitting the result restores them, except for the fields that are computed again.
fn round_trip(packets: &[Vec<u8>]) {
    let mut coalescer = Coalescer::default();
    let mut writes = Vec::new();
    for packet in packets {
        coalescer.push(packet, |write| writes.push(write.to_vec()));
    }
    coalescer.flush(|write| writes.push(write.to_vec()));

    let mut restored = Vec::new();
    for mut write in writes {
        split(&mut write, &mut Vec::new(), |packet| {
            restored.push(without_computed_fields(packet))
        })
        .expect("a write that the kernel can split");
    }

    let expected: Vec<_> = packets
        .iter()
        .map(|packet| without_computed_fields(packet))
        .collect();
    assert_eq!(restored, expected);
}

/// Clears the IP header's length, identification and checksum, and the TCP checksum.
fn without_computed_fields(packet: &[u8]) -> Vec<u8> {
    let offsets: &[usize] = match packet.first() {
        Some(0x45) => &[2, 3, 4, 5, 10, 11, 36, 37],
        Some(0x60..=0x6f) => &[4, 5, 56, 57],
        _ => &[],
    };

    let mut packet = packet.to_vec();
    for &offset in offsets {
        if let Some(byte) = packet.get_mut(offset) {
            *byte = 0;
        }
    }
    packet
}

#[cfg(test)]
mod tests {
    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        over_seeds("offload", super::offload);
    }
}
