//! Reads a backup, and checks its structure. Callers can trust the names and the nesting of its events.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};

use super::frames::{Reader, Tag};
use super::{DEPTH_MAX, Entry, Kind, NAME_BYTES_MAX};
use crate::contents::Contents;

const MALFORMED: &str = "it is corrupt (misplaced record)";

#[derive(Debug)]
pub(crate) enum Event<'a> {
    Open(&'a Entry),
    Data { offset: u64, bytes: &'a [u8] },
    Attribute { name: &'a [u8], value: &'a [u8] },
    Close,
}

pub(crate) struct Archive {
    reader: Reader,
    /// The entries that are open, outermost first.
    open: Vec<Level>,
    /// The number of files in this tree that hard links may refer to.
    linked_count: usize,
    is_in_tree: bool,
}

struct Level {
    entry: Entry,
    last_child: Vec<u8>,
}

impl Archive {
    pub(crate) fn open(path: &Path) -> anyhow::Result<(Self, Contents)> {
        // A restore reads the file twice, so it cannot be a pipe.
        ensure!(path.metadata()?.is_file(), "it is not a regular file");

        let file = File::open(path)?;
        let mut reader = Reader::new(file)?;
        ensure!(reader.next()? == Tag::Contents, MALFORMED);

        let contents: Contents =
            serde_json::from_slice(reader.payload()).context("it is corrupt (invalid table of contents)")?;
        contents.check()?;

        let archive = Self {
            reader,
            open: Vec::new(),
            linked_count: 0,
            is_in_tree: false,
        };
        Ok((archive, contents))
    }

    /// Returns the next event of the current item's tree, and `None` once after its end.
    pub(crate) fn next(&mut self) -> anyhow::Result<Option<Event<'_>>> {
        if self.is_in_tree && self.open.is_empty() {
            self.is_in_tree = false;
            self.linked_count = 0;
            return Ok(None);
        }
        self.is_in_tree = true;

        let tag = self.reader.next()?;
        if tag == Tag::Open {
            let entry =
                serde_json::from_slice(self.reader.payload()).context("it is corrupt (invalid entry)")?;
            self.enter(entry)?;
            return Ok(self.open.last().map(|level| Event::Open(&level.entry)));
        }

        let payload = self.reader.payload();
        let kind = &self.open.last().context(MALFORMED)?.entry.kind;

        match (tag, kind) {
            (Tag::Data, Kind::File { size, .. }) => {
                let (offset, bytes) = payload.split_first_chunk().context(MALFORMED)?;
                let offset = u64::from_be_bytes(*offset);
                ensure!(offset.saturating_add(bytes.len() as u64) <= *size, MALFORMED);
                Ok(Some(Event::Data { offset, bytes }))
            }
            (Tag::Attribute, Kind::File { .. } | Kind::Directory) => {
                let end = payload.iter().position(|byte| *byte == 0).context(MALFORMED)?;
                Ok(Some(Event::Attribute {
                    name: &payload[..end],
                    value: &payload[end + 1..],
                }))
            }
            (Tag::Close, _) => {
                self.open.pop();
                Ok(Some(Event::Close))
            }
            _ => bail!(MALFORMED),
        }
    }

    /// Verifies the checksum, and returns it in hexadecimal. All trees must have been read.
    pub(crate) fn finish(mut self) -> anyhow::Result<String> {
        ensure!(self.reader.next()? == Tag::End, MALFORMED);
        let checksum = self.reader.payload();
        Ok(checksum.iter().map(|byte| format!("{byte:02x}")).collect())
    }

    fn enter(&mut self, entry: Entry) -> anyhow::Result<()> {
        let name = entry.name.as_slice();
        let is_safe_name = !matches!(name, b"" | b"." | b"..")
            && name.len() <= NAME_BYTES_MAX
            && !name.contains(&b'/')
            && !name.contains(&0);
        ensure!(
            is_safe_name,
            "it contains the unsafe file name {:?}",
            entry.name()
        );
        ensure!(self.open.len() <= DEPTH_MAX, "it is corrupt (nested too deeply)");

        if let Some(parent) = self.open.last_mut() {
            // Requiring ascending names also rules out duplicates.
            let is_ordered = parent.entry.kind == Kind::Directory && parent.last_child < entry.name;
            ensure!(is_ordered, "it is corrupt (misplaced entry {:?})", entry.name());
            parent.last_child.clone_from(&entry.name);
        } else {
            // Later steps open the root of a tree by its path, which must not follow a link.
            ensure!(
                matches!(entry.kind, Kind::Directory | Kind::File { .. }),
                MALFORMED
            );
        }

        match entry.kind {
            Kind::File { is_linked: true, .. } => self.linked_count += 1,
            Kind::HardLink(number) => ensure!(number < self.linked_count, MALFORMED),
            _ => {}
        }

        self.open.push(Level {
            entry,
            last_child: Vec::new(),
        });
        Ok(())
    }
}
