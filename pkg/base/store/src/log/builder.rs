//! Writes a log that contains each record once.
//!
//! Inserting the records through sled would write each about four times, as it consolidates and splits pages,
//! and would hold a lock that all databases of the process share.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::codec::{
    self, COUNTER_PAGE, INLINE_MAX, Items, Kind, MESSAGE_HEADER_MAX, MESSAGE_START_MAX, META_PAGE, Message,
    Node, SEGMENT_LEN, SEGMENT_LSNS, SegmentHeader, TREE_NAME,
};
use super::{BLOB_DIR, Changes, LOG_FILE, Lsn, PageId, Record, Records};

/// sled splits leaves with more than 16 records, and merges those with fewer than 4.
const LEAF_RECORDS: usize = 12;
/// The fewest records for which sled does not merge a leaf again.
const LEAF_RECORDS_MIN: usize = 4;
/// A leaf is read and written as a whole, so one that would be larger than this gets fewer records.
const LEAF_BYTES: usize = 1 << 20;
/// The children of an index node. sled splits one with more than 256, and merges one with fewer than 64.
const INDEX_CHILDREN: usize = 192;

#[derive(Debug)]
pub(crate) struct Builder {
    dir: PathBuf,
    log: File,
    /// The last segment, which is not in the file yet.
    segment: Vec<u8>,
    segment_lsn: Lsn,
    /// The leaves by their low key. The first one has the empty key.
    leaves: BTreeMap<Vec<u8>, Leaf>,
    page_count: PageId,
}

#[derive(Debug)]
struct Leaf {
    page: PageId,
    records: Vec<(Vec<u8>, Record)>,
}

impl Builder {
    /// Begins a log in an empty directory. `first` is the LSN of its first segment.
    pub(crate) fn create(dir: &Path, first: Lsn) -> io::Result<Self> {
        fs::create_dir(dir.join(BLOB_DIR))?;
        let leaf = Leaf {
            page: COUNTER_PAGE + 1,
            records: Vec::new(),
        };
        let mut builder = Self {
            dir: dir.to_path_buf(),
            log: File::create_new(dir.join(LOG_FILE))?,
            segment: Vec::with_capacity(SEGMENT_LEN),
            segment_lsn: first,
            page_count: leaf.page + 1,
            leaves: [(Vec::new(), leaf)].into(),
        };
        builder.begin_segment(first);
        Ok(builder)
    }

    /// Writes the leaves that the changes affect, and syncs them. Fails soon after `canceled` is set.
    pub(crate) fn apply(&mut self, changes: Changes, canceled: &AtomicBool) -> io::Result<()> {
        let mut changes = changes.into_iter().peekable();
        while let Some((key, _)) = changes.peek() {
            let following = self
                .leaves
                .range::<[u8], _>((Excluded(&key[..]), Unbounded))
                .next()
                .map(|(low, leaf)| (low.clone(), leaf.page));

            #[expect(clippy::expect_used, reason = "no key is below the empty one")]
            let (low, leaf) = self
                .leaves
                .range::<[u8], _>((Unbounded, Included(&key[..])))
                .next_back()
                .expect("invariant: a leaf for each key");
            let first = (low.clone(), leaf.page);

            let mut records: Records = leaf.records.iter().cloned().collect();
            let high = following.as_ref().map(|(high, _)| high);
            while let Some((key, change)) = changes.next_if(|(key, _)| high.is_none_or(|high| key < high)) {
                match change {
                    Some(record) => records.insert(key, record),
                    None => records.remove(&key),
                };
            }

            let records: Vec<_> = records.into_iter().collect();
            let lengths = leaf_lengths(&records);
            let nodes = self.split(first, following, records, lengths, Items::Leaf);
            for (page, node) in nodes {
                if canceled.load(Ordering::Relaxed) {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                self.append_node(page, &node)?;
                if let Items::Leaf(records) = node.items {
                    self.leaves.insert(node.low, Leaf { page, records });
                }
            }
        }

        self.log.sync_data()
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (&Vec<u8>, &Record)> {
        self.leaves
            .values()
            .flat_map(|leaf| &leaf.records)
            .map(|(key, record)| (key, record))
    }

    /// Writes the index and syncs all files. Returns the number of pages, which free pages raise to
    /// `pages_min`.
    pub(crate) fn finish(mut self, pages_min: PageId) -> io::Result<PageId> {
        let mut level: Vec<_> = std::mem::take(&mut self.leaves)
            .into_iter()
            .map(|(low, leaf)| (low, leaf.page))
            .collect();

        let root = loop {
            let first = (Vec::new(), self.allocate());
            let lengths = even_lengths(level.len(), level.len().div_ceil(INDEX_CHILDREN));
            let nodes = self.split(first, None, level, lengths, Items::Index);
            level = Vec::new();
            for (page, node) in nodes {
                self.append_node(page, &node)?;
                level.push((node.low, page));
            }

            if let [(_, root)] = level[..] {
                break root;
            }
        };

        while self.page_count < pages_min {
            let page = self.allocate();
            self.append(Kind::Free, page, &[])?;
        }

        let mut meta = Vec::new();
        codec::put_bytes(&mut meta, TREE_NAME);
        codec::put_varint(&mut meta, root);
        self.append(Kind::Counter, COUNTER_PAGE, &[0])?;
        self.append(Kind::Meta, META_PAGE, &meta)?;

        self.log.write_all(&self.segment)?;
        self.log.sync_all()?;
        File::open(self.dir.join(BLOB_DIR))?.sync_all()?;
        File::open(&self.dir)?.sync_all()?;
        Ok(self.page_count)
    }

    /// Distributes items over nodes of the given lengths. `first` is the low key and page of the first node,
    /// and `following` those of the last one's sibling.
    fn split<T>(
        &mut self,
        first: (Vec<u8>, PageId),
        following: Option<(Vec<u8>, PageId)>,
        items: Vec<(Vec<u8>, T)>,
        lengths: Vec<usize>,
        wrap: impl Fn(Vec<(Vec<u8>, T)>) -> Items,
    ) -> Vec<(PageId, Node)> {
        let mut items = items.into_iter();
        let mut nodes = Vec::new();
        let mut current = Some(first);

        for len in lengths {
            let part = items.by_ref().take(len).collect();
            let sibling = match items.as_slice().first() {
                Some((key, _)) => Some((key.clone(), self.allocate())),
                None => following.clone(),
            };
            if let Some((low, page)) = std::mem::replace(&mut current, sibling.clone()) {
                nodes.push((page, Node::new(low, sibling, wrap(part))));
            }
        }
        nodes
    }

    fn allocate(&mut self) -> PageId {
        self.page_count += 1;
        self.page_count - 1
    }

    fn append_node(&mut self, page: PageId, node: &Node) -> io::Result<()> {
        let body = node.encode();
        if body.len() <= INLINE_MAX {
            return self.append(Kind::Node, page, &body);
        }

        // A blob is named after the LSN of its message.
        self.reserve(size_of::<Lsn>())?;
        let number = self.segment_lsn + self.segment.len() as Lsn;
        let mut file = File::create_new(self.dir.join(BLOB_DIR).join(number.to_string()))?;
        file.write_all(&codec::encode_blob(Kind::BlobNode, &body))?;
        file.sync_data()?;
        self.append(Kind::BlobNode, page, &number.to_le_bytes())
    }

    fn append(&mut self, kind: Kind, page: PageId, body: &[u8]) -> io::Result<()> {
        self.reserve(body.len())?;
        self.encode(kind, page, body);
        Ok(())
    }

    /// Begins a new segment unless a message with such a body fits, and leaves space for the padding after
    /// it.
    fn reserve(&mut self, body_len: usize) -> io::Result<()> {
        if self.segment.len() + MESSAGE_HEADER_MAX + body_len < MESSAGE_START_MAX {
            return Ok(());
        }

        let padding = vec![0; MESSAGE_START_MAX - self.segment.len()];
        self.encode(Kind::Padding, PageId::MAX, &padding);
        self.segment.resize(SEGMENT_LEN, 0);
        self.log.write_all(&self.segment)?;
        self.begin_segment(self.segment_lsn + SEGMENT_LSNS);
        Ok(())
    }

    fn encode(&mut self, kind: Kind, page: PageId, body: &[u8]) {
        let segment = (self.segment_lsn / SEGMENT_LSNS).unsigned_abs();
        Message::encode(kind, segment, page, body, &mut self.segment);
    }

    fn begin_segment(&mut self, lsn: Lsn) {
        self.segment_lsn = lsn;
        self.segment.clear();
        SegmentHeader { lsn, stable: lsn }.encode(&mut self.segment);
    }
}

/// The number of records in each leaf.
fn leaf_lengths(mut records: &[(Vec<u8>, Record)]) -> Vec<usize> {
    let mut lengths = Vec::new();
    for len in even_lengths(records.len(), records.len().div_ceil(LEAF_RECORDS)) {
        let (leaf, rest) = records.split_at(len);
        records = rest;

        let bytes: usize = leaf.iter().map(|(_, record)| record.payload.len()).sum();
        let parts = if bytes > LEAF_BYTES {
            len / LEAF_RECORDS_MIN
        } else {
            1
        };
        lengths.extend(even_lengths(len, parts));
    }
    lengths
}

/// Divides `items` evenly into `parts`, but at least one.
fn even_lengths(mut items: usize, parts: usize) -> Vec<usize> {
    let mut lengths = Vec::new();
    for parts_left in (1..=parts.max(1)).rev() {
        let len = items.div_ceil(parts_left);
        lengths.push(len);
        items -= len;
    }
    lengths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_with_large_values_have_fewer_records() {
        let mut records = vec![(Vec::new(), Record::number(1)); 35];
        assert_eq!(leaf_lengths(&records), [12, 12, 11]);
        assert_eq!(leaf_lengths(&[]), [0]);

        for index in [0, 34] {
            let (_, record) = &mut records[index];
            record.payload = vec![0; 2 << 20].into();
        }
        assert_eq!(leaf_lengths(&records), [4, 4, 4, 12, 6, 5]);
    }
}
