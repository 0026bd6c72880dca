//! Computes the page table as sled's recovery does (`pagecache/snapshot.rs`, `iterator.rs`), without writing
//! anything.
//!
//! It must stop and skip exactly where sled does, because the result predicts what would remain after sled
//! has opened the files.

use std::collections::{BTreeMap, HashMap};
use std::fs;

use super::codec::{
    Decoder, Kind, MESSAGE_START_MAX, Message, SEGMENT_HEADER_LEN, SEGMENT_LEN, SEGMENT_LSNS, decode_blob,
};
use super::{LogFiles, Lsn, PageId, ReadError};

/// sled reads this many bytes at the start of a message, and treats those beyond the end of the file as zero.
const READ_AHEAD: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct PageTable {
    /// The end of the log that the table includes.
    pub(crate) end: Option<Lsn>,
    pub(crate) pages: BTreeMap<PageId, Page>,
}

#[derive(Debug)]
pub(crate) enum Page {
    /// The whole page, then its links.
    Present(Vec<Pointer>),
    Free(Pointer),
}

/// The location of a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pointer {
    pub(crate) lsn: Lsn,
    pub(crate) offset: u64,
    pub(crate) len: usize,
    pub(crate) blob: Option<Lsn>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlobState {
    Intact,
    Missing,
    Damaged,
}

/// How a pass over the log handles an unreadable message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnDamage {
    Stop,
    SkipSegment,
}

/// One pass over the log.
struct Pass<'a> {
    files: &'a LogFiles,
    /// Offsets of the segments that have not been read, by LSN.
    segments: BTreeMap<Lsn, u64>,
    last: Option<Lsn>,
    on_damage: OnDamage,
    /// The LSN of the next message.
    position: Option<Lsn>,
    blobs: &'a mut HashMap<Lsn, BlobState>,
}

impl Page {
    pub(crate) fn pointers(&self) -> &[Pointer] {
        match self {
            Self::Present(pointers) => pointers,
            Self::Free(pointer) => std::slice::from_ref(pointer),
        }
    }
}

impl PageTable {
    /// The table that sled saved at its last start; empty if there is none.
    pub(crate) fn saved(files: &LogFiles) -> Result<Self, ReadError> {
        let Some(path) = files.page_table_files()?.pop() else {
            return Ok(Self::default());
        };
        let name = path.file_name().unwrap_or_default().display();
        let bytes = fs::read(&path)?;
        Self::decode(&bytes).ok_or_else(|| ReadError::Damaged(format!("{name} is unreadable")))
    }

    /// The saved table with all later messages that sled would apply.
    pub(crate) fn recover(files: &LogFiles) -> Result<Self, ReadError> {
        let mut table = Self::saved(files)?;
        let saved_end = table.end.unwrap_or(0);

        let first = segment_start(saved_end);
        let mut segments = BTreeMap::new();
        let mut stable = first;
        for (header, offset) in files.segment_headers()? {
            if header.lsn >= first {
                stable = stable.max(header.stable);
                let duplicate = segments.insert(header.lsn, offset);
                if duplicate.is_some() {
                    return Err(damaged("a segment of the log exists twice"));
                }
            }
        }

        let mut blobs = HashMap::new();
        let log_end = end_of_log(files, &segments, stable, &mut blobs)?;
        let mut replay = Pass {
            files,
            last: Some(log_end - 1),
            segments,
            on_damage: OnDamage::SkipSegment,
            position: None,
            blobs: &mut blobs,
        };
        replay.run(|kind, page, pointer| {
            if pointer.lsn >= saved_end {
                table.apply(kind, page, pointer);
            }
        })?;

        if let Some(position) = replay.position {
            let is_full = position % SEGMENT_LSNS >= MESSAGE_START_MAX as Lsn;
            let end = if is_full {
                segment_start(position) + SEGMENT_LSNS
            } else {
                position
            };
            if end < saved_end {
                return Err(damaged("the log is unreadable before the last start"));
            }
            table.end = Some(end);
        }

        table.check(files, &replay.segments)?;
        Ok(table)
    }

    /// `discarded` are the segments after the end of the log, which sled zeroes.
    fn check(&self, files: &LogFiles, discarded: &BTreeMap<Lsn, u64>) -> Result<(), ReadError> {
        if self.pages.keys().zip(0..).any(|(page, index)| *page != index) {
            return Err(damaged("a page is missing"));
        }
        for pointer in self.pages.values().flat_map(Page::pointers) {
            if pointer.offset >= files.len || discarded.contains_key(&segment_start(pointer.lsn)) {
                return Err(damaged("a segment of the log is missing"));
            }
        }
        Ok(())
    }

    fn apply(&mut self, kind: Kind, page: PageId, pointer: Pointer) {
        match (kind, self.pages.get_mut(&page)) {
            (Kind::Link | Kind::BlobLink, Some(Page::Present(pointers))) => pointers.push(pointer),
            // The page's earlier messages were in a segment that has been reused. A later message replaces
            // it.
            (Kind::Link | Kind::BlobLink, _) => {}
            (Kind::Free, _) => {
                self.pages.insert(page, Page::Free(pointer));
            }
            _ => {
                self.pages.insert(page, Page::Present(vec![pointer]));
            }
        }
    }

    /// The file ends with the length (8 bytes) and the checksum of the table.
    fn decode(file: &[u8]) -> Option<Self> {
        let (rest, checksum) = file.split_last_chunk::<4>()?;
        let (body, _) = rest.split_last_chunk::<8>()?;
        if u32::from_le_bytes(*checksum) != crc32fast::hash(body) {
            return None;
        }

        let mut decoder = Decoder(body);
        let end = decoder.lsn()? - 1;
        let end = if end >= 0 { Some(end) } else { None };
        let _active_segment = decoder.varint()?;

        let mut pages = BTreeMap::new();
        while let Some(count) = decoder.byte() {
            let mut pointers = Vec::new();
            for _ in 0..count {
                let pointer = decode_pointer(&mut decoder)?;
                let len = usize::try_from(decoder.varint()?).ok()?.min(SEGMENT_LEN);
                pointers.push(Pointer { len, ..pointer });
            }
            let page = match count {
                0 => Page::Free(decode_pointer(&mut decoder)?),
                _ => Page::Present(pointers),
            };
            pages.insert(pages.len() as PageId, page);
        }

        Some(Self { end, pages })
    }
}

fn decode_pointer(decoder: &mut Decoder<'_>) -> Option<Pointer> {
    let lsn = decoder.lsn()?;
    let is_blob = decoder.byte()? != 0;
    let offset = decoder.varint()?;
    let blob = if is_blob { Some(decoder.lsn()?) } else { None };
    Some(Pointer {
        lsn,
        offset,
        len: 0,
        blob,
    })
}

/// The end of the consecutive readable messages from the segment that contains `stable`.
fn end_of_log(
    files: &LogFiles,
    segments: &BTreeMap<Lsn, u64>,
    stable: Lsn,
    blobs: &mut HashMap<Lsn, BlobState>,
) -> Result<Lsn, ReadError> {
    let mut pass = Pass {
        files,
        segments: BTreeMap::new(),
        last: None,
        on_damage: OnDamage::Stop,
        position: None,
        blobs,
    };
    let mut expected = segment_start(stable);
    for (lsn, offset) in segments.range(expected..) {
        if *lsn != expected {
            pass.last = Some(expected);
            break;
        }
        pass.segments.insert(*lsn, *offset);
        expected += SEGMENT_LSNS;
    }

    pass.run(|_, _, _| {})?;
    Ok(pass.position.unwrap_or(0))
}

impl Pass<'_> {
    /// Visits the messages that change pages.
    fn run(&mut self, mut visit: impl FnMut(Kind, PageId, Pointer)) -> Result<(), ReadError> {
        while let Some((&lsn, &offset)) = self.segments.first_key_value() {
            if self.is_beyond(lsn) {
                break;
            }
            self.segments.remove(&lsn);
            if !self.segment(lsn, offset, &mut visit)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the pass continues with the next segment.
    fn segment(
        &mut self,
        start: Lsn,
        offset: u64,
        visit: &mut impl FnMut(Kind, PageId, Pointer),
    ) -> Result<bool, ReadError> {
        let bytes = self.files.read(offset, SEGMENT_LEN)?;
        let mut at = SEGMENT_HEADER_LEN;
        loop {
            let lsn = start + at as Lsn;
            self.position = Some(lsn);
            if at > MESSAGE_START_MAX {
                return Ok(true);
            }

            let message = Message::decode(&bytes[at..]);
            let required_len = match message {
                Some(message) if message.len() > READ_AHEAD => message.len(),
                _ => 0,
            };
            let is_truncated = offset + (at + required_len) as u64 > self.files.len;
            if self.is_beyond(lsn) || is_truncated {
                return Ok(false);
            }

            let segment = (start / SEGMENT_LSNS).unsigned_abs();
            let Some(message) = message.filter(|m| m.segment == segment && m.syndrome() == 0) else {
                return Ok(self.on_damage == OnDamage::SkipSegment);
            };

            let number = Decoder(message.body).lsn();
            let pointer = Pointer {
                lsn,
                offset: offset + at as u64,
                len: message.len(),
                blob: if message.kind.is_blob() { number } else { None },
            };
            let blob = pointer.blob.map(|number| self.blob(number)).transpose()?;
            match (message.kind, blob) {
                (Kind::Padding, _) => return Ok(true),
                (Kind::Batch, _) if number.is_some_and(|last| self.is_beyond(last)) => return Ok(false),
                (_, Some(BlobState::Damaged)) => return Ok(false),
                (Kind::Batch | Kind::Canceled, _) | (_, Some(BlobState::Missing)) => {}
                (kind, _) => visit(kind, message.page, pointer),
            }
            at += message.len();
        }
    }

    fn is_beyond(&self, lsn: Lsn) -> bool {
        self.last.is_some_and(|last| lsn > last)
    }

    fn blob(&mut self, number: Lsn) -> Result<BlobState, ReadError> {
        if let Some(state) = self.blobs.get(&number) {
            return Ok(*state);
        }

        let state = match self.files.blob(number)? {
            None => BlobState::Missing,
            Some(file) if decode_blob(&file).is_some() => BlobState::Intact,
            Some(_) => BlobState::Damaged,
        };
        self.blobs.insert(number, state);
        Ok(state)
    }
}

fn segment_start(lsn: Lsn) -> Lsn {
    lsn / SEGMENT_LSNS * SEGMENT_LSNS
}

fn damaged(why: &str) -> ReadError {
    ReadError::Damaged(why.to_string())
}
