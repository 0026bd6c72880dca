//! Finds every readable message in a damaged log.
//!
//! A message contains the number of its segment, so its LSN is known without the segment's header. After
//! damage, the scan tries each offset until a checksum matches. An object cannot pose as a message, because
//! JSON contains no control characters, and ciphertext cannot be chosen. A single flipped bit is located
//! through the checksum and corrected.

use std::collections::BTreeMap;
use std::ops::Range;

use super::codec::{
    Kind, MESSAGE_HEADER_MAX, MESSAGE_START_MAX, Message, SEGMENT_HEADER_LEN, SEGMENT_LEN, SEGMENT_LSNS,
    SegmentHeader, decode_blob,
};
use super::{LogFiles, Lsn, PageId};

/// The unit in which a disk fails to read.
const BLOCK_LEN: usize = 4096;
/// The maximum length at which a bit is corrected. Wider damage is mistaken for one flipped bit with a
/// probability of the number of bits divided by 2^32, which is below 1% at this length.
const CORRECTED_LEN_MAX: usize = 4 << 20;
/// The generator polynomial of CRC-32, with its bits reversed.
const POLYNOMIAL: u32 = 0xEDB8_8320;

#[derive(Debug, Default)]
pub(crate) struct Scan {
    pub(crate) messages: BTreeMap<Lsn, Scanned>,
    /// The parts of the log between these messages, in ascending order. They are damaged, or sled has reused
    /// their segments.
    pub(crate) gaps: Vec<Range<Lsn>>,
    /// The LSN after the last message.
    pub(crate) end: Lsn,
}

#[derive(Debug)]
pub(crate) struct Scanned {
    pub(crate) kind: Kind,
    pub(crate) page: PageId,
    pub(crate) body: Vec<u8>,
    pub(crate) is_corrected: bool,
    len: usize,
}

pub(crate) fn scan(files: &LogFiles) -> Scan {
    let mut scan = Scan::default();
    for offset in files.segment_offsets() {
        let bytes = files
            .read(offset, SEGMENT_LEN)
            .unwrap_or_else(|_| read_blocks(files, offset));
        scan_segment(bytes, &mut scan.messages);
    }

    let mut next_segment = None;
    for (lsn, message) in &scan.messages {
        if *lsn != scan.end && Some(*lsn) != next_segment {
            scan.gaps.push(scan.end..*lsn);
        }
        scan.end = lsn + message.len as Lsn;

        let start = lsn - lsn % SEGMENT_LSNS;
        let is_last = message.kind == Kind::Padding || scan.end - start >= MESSAGE_START_MAX as Lsn;
        next_segment = if is_last {
            Some(start + SEGMENT_LSNS + SEGMENT_HEADER_LEN as Lsn)
        } else {
            None
        };
    }
    scan
}

/// Reads a segment block by block. Unreadable blocks are zero.
fn read_blocks(files: &LogFiles, offset: u64) -> Vec<u8> {
    (offset..)
        .step_by(BLOCK_LEN)
        .take(SEGMENT_LEN / BLOCK_LEN)
        .flat_map(|at| files.read(at, BLOCK_LEN).unwrap_or_else(|_| vec![0; BLOCK_LEN]))
        .collect()
}

/// The message at the start of the bytes and the LSN of its segment, if both are valid.
fn intact_message(bytes: &[u8]) -> Option<(Message<'_>, Lsn)> {
    let message = Message::decode(bytes)?;
    if message.syndrome() != 0 {
        return None;
    }

    let start = Lsn::try_from(message.segment).ok()?.checked_mul(SEGMENT_LSNS)?;
    if start >= Lsn::MAX / 2 {
        return None;
    }
    Some((message, start))
}

fn scan_segment(mut bytes: Vec<u8>, messages: &mut BTreeMap<Lsn, Scanned>) {
    // The segment of the message that must begin at this offset, unless the log ends here.
    let mut expected = SegmentHeader::decode(&bytes).map(|header| (header.lsn / SEGMENT_LSNS).unsigned_abs());
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let mut at = SEGMENT_HEADER_LEN;
    while at <= MESSAGE_START_MAX.min(used) {
        let is_corrected = match expected {
            Some(segment) => correct_message(&mut bytes[at..], segment),
            None => false,
        };
        expected = None;

        let Some((message, start)) = intact_message(&bytes[at..]) else {
            at += 1;
            continue;
        };

        let scanned = Scanned {
            kind: message.kind,
            page: message.page,
            body: message.body.to_vec(),
            is_corrected,
            len: message.len(),
        };
        messages.insert(start + at as Lsn, scanned);
        expected = Some(message.segment);
        at += message.len();
    }
}

/// Flips the bit that makes the bytes begin with a valid message of the segment. Returns whether there is
/// such a bit.
fn correct_message(bytes: &mut [u8], segment: u64) -> bool {
    if let Some(message) = Message::decode(bytes) {
        let syndrome = message.syndrome();
        if syndrome == 0 {
            return false;
        }

        // The checksum covers the body, then the header after the checksum itself.
        let header_len = message.header.len();
        let body_len = message.body.len();
        if message.segment == segment
            && let Some((index, mask)) = flipped_bit(syndrome, body_len + header_len - 4)
            && index < body_len
        {
            bytes[header_len + index] ^= mask;
            return true;
        }
    }

    // A bit of the header can change the length, so each one is tried.
    for bit in 0..MESSAGE_HEADER_MAX * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if Message::decode(bytes).is_some_and(|m| m.segment == segment && m.syndrome() == 0) {
            return true;
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    false
}

/// The body of a blob, and whether a bit of it was corrected.
pub(crate) fn read_blob(files: &LogFiles, number: Lsn) -> Option<(Vec<u8>, bool)> {
    let mut file = files.blob(number).ok()??;
    if let Some(body) = decode_blob(&file) {
        return Some((body.to_vec(), false));
    }

    let (checksum, rest) = file.split_first_chunk_mut()?;
    let syndrome = u32::from_le_bytes(*checksum) ^ crc32fast::hash(rest);
    // A syndrome with a single bit means that the flipped bit is in the checksum itself.
    if !syndrome.is_power_of_two() {
        let (index, mask) = flipped_bit(syndrome, rest.len())?;
        rest[index] ^= mask;
    }
    Some((rest.get(1..)?.to_vec(), true))
}

/// The index and mask of the one bit among `len` bytes that changes their CRC-32 by `syndrome`.
fn flipped_bit(syndrome: u32, len: usize) -> Option<(usize, u8)> {
    if len > CORRECTED_LEN_MAX {
        return None;
    }
    // A CRC is linear, so the effect of a bit depends only on its distance from the end.
    let mut effect = 1_u32;
    for distance in 0..len * 8 {
        effect = (effect >> 1) ^ (POLYNOMIAL * (effect & 1));
        if effect == syndrome {
            return Some((len - 1 - distance / 8, 0x80 >> (distance % 8)));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_single_bit_of_a_message_is_corrected() {
        let mut intact = Vec::new();
        Message::encode(Kind::Link, 3000, 7, &[b'x'; 60], &mut intact);
        let len = intact.len();
        intact.resize(400, 0);

        assert!(!correct_message(&mut intact.clone(), 3000));

        for bit in 0..len * 8 {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(correct_message(&mut bytes, 3000), "bit {bit}");
            assert_eq!(bytes, intact, "bit {bit}");
        }

        intact[40] ^= 0b11;
        assert!(!correct_message(&mut intact, 3000));
    }
}
