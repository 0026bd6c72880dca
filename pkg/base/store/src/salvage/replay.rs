//! Replays the readable messages of a damaged log, and tracks how far each range of keys can be trusted.
//!
//! A leaf states the whole content of its range of keys, including the absence of deleted keys, and its links
//! update it. So a range is current if its leaf is the page's last one and no later message of that page can
//! be missing. Damage before that leaf does not affect the range.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::Range;

use crate::layout::{Head, KEY_HEAD};
use crate::log::codec::{Decoder, Items, Kind, Link, Node, prefix_len};
use crate::log::page_table::PageTable;
use crate::log::scan::{self, Scan, Scanned};
use crate::log::{LogFiles, Lsn, PageId, Record};

/// Whether a record can be the value of a key.
pub(super) type PlausibilityCheck<'a> = &'a dyn Fn(&[u8], &Record) -> bool;

#[derive(Debug)]
pub(super) struct Replayed {
    pub(super) versions: BTreeMap<Vec<u8>, Version>,
    /// Ranges of keys by their first key, each with the LSN from which changes of it may be missing.
    pub(super) uncertain_ranges: BTreeMap<Vec<u8>, Option<Lsn>>,
    /// Whether the log reaches the last acknowledged batch.
    pub(super) has_last_batch: bool,
}

/// The last readable value of a key.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) record: Record,
    /// The batch that wrote the value ended before this LSN.
    pub(super) written_before: Lsn,
    pub(super) is_corrected: bool,
    /// Whether another key would fit the value too.
    pub(super) is_guessed: bool,
}

impl Version {
    /// A value from a store that has passed all checks.
    pub(super) fn verified(record: Record) -> Self {
        Self {
            record,
            written_before: 0,
            is_corrected: false,
            is_guessed: false,
        }
    }
}

/// The leaf that last stated the content of a range.
#[derive(Debug, Clone, Copy)]
struct Origin {
    page: PageId,
    lsn: Lsn,
}

#[derive(Debug, Default)]
struct PageState {
    /// The LSN of the last message that replaced or freed the page.
    replaced: Lsn,
    /// The prefix of its keys according to that message.
    prefix: Option<Vec<u8>>,
    /// The LSN of its first unusable message since then.
    lost: Option<Lsn>,
    /// The low and high key, according to the last node that mentions the page.
    bounds: Option<(Vec<u8>, Vec<u8>)>,
}

struct Replay<'a> {
    scan: &'a Scan,
    is_plausible: PlausibilityCheck<'a>,
    saved: PageTable,
    batches: Vec<Lsn>,
    versions: BTreeMap<Vec<u8>, Version>,
    origins: BTreeMap<Vec<u8>, Option<Origin>>,
    pages: HashMap<PageId, PageState>,
}

/// Replays the log. `acknowledged` is the number of the last acknowledged batch, if it is known.
pub(super) fn replay(
    files: &LogFiles,
    acknowledged: Option<u64>,
    is_plausible: PlausibilityCheck<'_>,
) -> Replayed {
    let scan = scan::scan(files);
    let batches = scan
        .messages
        .iter()
        .filter(|(_, message)| message.kind == Kind::Batch)
        .map(|(lsn, _)| *lsn)
        .collect();
    let mut replay = Replay {
        scan: &scan,
        is_plausible,
        saved: PageTable::saved(files).unwrap_or_default(),
        batches,
        versions: BTreeMap::new(),
        origins: [(Vec::new(), None)].into(),
        pages: HashMap::new(),
    };

    let mut is_torn = false;
    for (lsn, message) in &scan.messages {
        if message.kind == Kind::Batch && Decoder(&message.body).lsn() >= Some(scan.end) {
            // An incomplete batch that was never acknowledged is the normal result of a crash.
            if replay.has_batch(acknowledged) {
                break;
            }
            is_torn = true;
        }

        if replay.apply_message(files, *lsn, message).is_none() {
            let page = replay.pages.entry(message.page).or_default();
            page.lost.get_or_insert(*lsn);
        }
    }

    let has_last_batch = replay.has_batch(acknowledged);
    let lost_end = (is_torn || !has_last_batch).then_some(scan.end);
    let uncertain_ranges = replay.origins.iter().map(|(low, origin)| {
        let uncertain_since = origin.map_or(Some(0), |origin| replay.uncertain_since(origin).or(lost_end));
        (low.clone(), uncertain_since)
    });

    Replayed {
        uncertain_ranges: uncertain_ranges.collect(),
        versions: replay.versions,
        has_last_batch,
    }
}

impl Replay<'_> {
    fn has_batch(&self, number: Option<u64>) -> bool {
        let head = self.versions.get(KEY_HEAD).map(|head| Head::decode(&head.record));
        number.is_some() && head.and_then(|head| head.batch) >= number
    }

    /// Returns `None` if the message changes its page, but cannot be applied.
    fn apply_message(&mut self, files: &LogFiles, lsn: Lsn, message: &Scanned) -> Option<()> {
        let blob;
        let (body, is_corrected) = if message.kind.is_blob() {
            let blob_lsn = Decoder(&message.body).lsn()?;
            blob = scan::read_blob(files, blob_lsn)?;
            let (body, is_corrected) = &blob;
            (body, *is_corrected)
        } else {
            (&message.body, message.is_corrected)
        };

        let origin = Origin {
            page: message.page,
            lsn,
        };
        match message.kind {
            Kind::Node | Kind::BlobNode => self.apply_node(origin, Node::decode(body)?, is_corrected),
            Kind::Link | Kind::BlobLink => self.apply_link(origin, Link::decode(body)?, is_corrected)?,
            Kind::Free => {
                let state = PageState {
                    replaced: lsn,
                    ..PageState::default()
                };
                self.pages.insert(message.page, state);
            }
            _ => {}
        }
        Some(())
    }

    fn apply_node(&mut self, origin: Origin, node: Node, is_corrected: bool) {
        let records = match node.items {
            // The node's sibling takes over its range.
            _ if node.is_merging => return,
            Items::Index(children) => {
                let highs = children.iter().skip(1).map(|(low, _)| low).chain([&node.high]);
                for ((low, child), high) in children.iter().zip(highs) {
                    self.pages.entry(*child).or_default().bounds = Some((low.clone(), high.clone()));
                }
                return;
            }
            Items::Leaf(records) => records,
        };
        if !node.high.is_empty() && node.high <= node.low {
            return;
        }

        let range = key_range(&node.low, &node.high);
        let mut previous = take_range(&mut self.versions, range);
        for (key, record) in records {
            let mut version = self.version(origin.lsn, record, is_corrected);
            if let Some(old) = previous.remove(&key)
                && old.record == version.record
            {
                version.written_before = old.written_before;
            }
            self.versions.insert(key, version);
        }

        if !node.high.is_empty() {
            self.origins.insert(node.high.clone(), self.origin_of(&node.high));
        }
        take_range(&mut self.origins, range);
        self.origins.insert(node.low.clone(), Some(origin));

        let state = PageState {
            replaced: origin.lsn,
            prefix: Some(node.low[..node.prefix_len].to_vec()),
            lost: None,
            bounds: Some((node.low, node.high)),
        };
        self.pages.insert(origin.page, state);
    }

    fn apply_link(&mut self, origin: Origin, link: Link<'_>, is_corrected: bool) -> Option<()> {
        match link {
            Link::Set(suffix, record) => {
                let (key, is_guessed) =
                    self.complete_key(origin, suffix, |key| (self.is_plausible)(key, &record))?;
                let mut version = self.version(origin.lsn, record, is_corrected);
                version.is_guessed = is_guessed;
                self.versions.insert(key, version);
            }

            Link::Delete(suffix) => {
                let (key, _) = self.complete_key(origin, suffix, |key| self.versions.contains_key(key))?;
                self.versions.remove(&key);
            }
            Link::BeginChildMerge(_) | Link::EndChildMerge | Link::BeginMerge => {}
        }

        Some(())
    }

    /// The key of a link, and whether it is a guess. A lost message may have changed the page's prefix, which
    /// is then any prefix of its low key.
    fn complete_key(
        &self,
        link: Origin,
        suffix: &[u8],
        is_possible: impl Fn(&[u8]) -> bool,
    ) -> Option<(Vec<u8>, bool)> {
        let page = self.pages.get(&link.page)?;
        let base = Origin {
            page: link.page,
            lsn: page.replaced,
        };
        if let Some(prefix) = &page.prefix
            && self.is_intact(base, link.lsn)
        {
            return Some(([prefix, suffix].concat(), false));
        }

        let (low, high) = page.bounds.as_ref()?;
        let mut keys = Vec::new();
        for len in 0..=low.len() {
            let key = [&low[..len], suffix].concat();
            // A key in the range of an intact page is not this page's.
            if key >= *low
                && !self
                    .origin_of(&key)
                    .is_some_and(|origin| self.is_intact(origin, link.lsn))
                && is_possible(&key)
            {
                keys.push(key);
            }
        }

        let likeliest = [&low[..prefix_len(low, high)], suffix].concat();
        match &keys[..] {
            [key] => Some((key.clone(), false)),
            _ if keys.contains(&likeliest) => Some((likeliest, true)),
            _ => None,
        }
    }

    /// Whether no change of a range can be missing up to and including `lsn`.
    fn is_intact(&self, origin: Origin, lsn: Lsn) -> bool {
        self.uncertain_since(origin).is_none_or(|since| since > lsn)
    }

    fn origin_of(&self, key: &[u8]) -> Option<Origin> {
        let (_, origin) = self
            .origins
            .range::<[u8], _>((Unbounded, Included(key)))
            .next_back()?;
        *origin
    }

    fn version(&self, lsn: Lsn, record: Record, is_corrected: bool) -> Version {
        let next_batch = self
            .batches
            .get(self.batches.partition_point(|batch| *batch < lsn));
        Version {
            record,
            written_before: next_batch.copied().unwrap_or(Lsn::MAX),
            is_corrected,
            is_guessed: false,
        }
    }

    /// The LSN from which changes of a range may be missing.
    fn uncertain_since(&self, origin: Origin) -> Option<Lsn> {
        let page = self
            .pages
            .get(&origin.page)
            .filter(|page| page.replaced == origin.lsn);
        let Some(page) = page else {
            // The page was split or merged, and the leaf that took over this range is lost.
            return Some(origin.lsn);
        };

        // The saved page table lists all messages of the page up to the last start.
        let saved = &self.saved;
        let pointers = saved
            .pages
            .get(&origin.page)
            .map_or(&[][..], |page| page.pointers());
        let has_saved_messages = pointers.first().is_some_and(|first| first.lsn == origin.lsn)
            && pointers
                .iter()
                .all(|pointer| self.scan.messages.contains_key(&pointer.lsn));
        let complete_until = match saved.end {
            Some(end) if has_saved_messages => end,
            _ => origin.lsn,
        };

        match (page.lost, self.gap_after(complete_until)) {
            (Some(lost), Some(gap)) => Some(lost.min(gap)),
            (lost, gap) => lost.or(gap),
        }
    }

    /// The first unreadable LSN from `lsn` on, before the end of the log.
    fn gap_after(&self, lsn: Lsn) -> Option<Lsn> {
        let gaps: &[Range<Lsn>] = &self.scan.gaps;
        let gap = gaps.get(gaps.partition_point(|gap| gap.end <= lsn))?;
        Some(gap.start.max(lsn))
    }
}

type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

fn key_range<'a>(low: &'a [u8], high: &'a [u8]) -> KeyRange<'a> {
    let end = if high.is_empty() {
        Unbounded
    } else {
        Excluded(high)
    };
    (Included(low), end)
}

fn take_range<T>(map: &mut BTreeMap<Vec<u8>, T>, range: KeyRange<'_>) -> BTreeMap<Vec<u8>, T> {
    let keys: Vec<_> = map.range::<[u8], _>(range).map(|(key, _)| key.clone()).collect();
    keys.iter().filter_map(|key| map.remove_entry(key)).collect()
}
