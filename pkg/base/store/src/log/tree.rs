//! Reads all records of the tree, and verifies every page that sled needs to find them.

use std::collections::HashMap;

use super::codec::{
    COUNTER_PAGE, Decoder, Items, Link, META_PAGE, Message, Node, SEGMENT_LSNS, TREE_NAME, decode_blob,
};
use super::page_table::{Page, PageTable, Pointer};
use super::{BLOB_DIR, LOG_FILE, LogFiles, PageId, ReadError, Records};

pub(crate) fn records(files: &LogFiles, table: &PageTable) -> Result<Records, ReadError> {
    let tree = Tree { files, table };
    let mut records = Vec::new();
    // The low key and the page of each node that the level above refers to.
    let mut referenced = Vec::from_iter(tree.root()?.map(|root| (Vec::new(), root)));

    while let Some((_, leftmost)) = referenced.first() {
        let (mut lows, mut children) = (HashMap::new(), Vec::new());
        let (mut next, mut low) = (Some(*leftmost), Vec::new());
        while let Some(page) = next {
            let node = tree.node(page)?;
            if node.low != low || node.next.is_none() != node.high.is_empty() {
                return Err(inconsistent(page));
            }
            if lows.insert(page, node.low).is_some() {
                return Err(inconsistent(page));
            }
            match node.items {
                Items::Leaf(items) => records.extend(items),
                Items::Index(items) => {
                    // After a crash, a child may be part of its sibling already. sled then completes the
                    // merge.
                    node.merging_child.map(|child| tree.node(child)).transpose()?;
                    children.extend(items.into_iter().filter(|(_, c)| Some(*c) != node.merging_child));
                }
            }
            (next, low) = (node.next, node.high);
        }

        if let Some((_, page)) = referenced.iter().find(|(low, page)| lows.get(page) != Some(low)) {
            return Err(inconsistent(*page));
        }
        if let Some((_, page)) = children.first().filter(|(_, page)| lows.contains_key(page)) {
            return Err(inconsistent(*page));
        }
        referenced = children;
    }
    Ok(records.into_iter().collect())
}

struct Tree<'a> {
    files: &'a LogFiles,
    table: &'a PageTable,
}

impl Tree<'_> {
    /// `None` if sled has not created the tree yet.
    fn root(&self) -> Result<Option<PageId>, ReadError> {
        let body = |page| match self.table.pages.get(&page) {
            Some(Page::Present(pointers)) => self.body(pointers[0]),
            _ => Ok(Vec::new()),
        };
        body(COUNTER_PAGE)?;

        let meta = body(META_PAGE)?;
        let mut decoder = Decoder(&meta);
        while let (Some(name), Some(root)) = (decoder.bytes(), decoder.varint()) {
            if name == TREE_NAME {
                return Ok(Some(root));
            }
        }
        Ok(None)
    }

    fn node(&self, page: PageId) -> Result<Node, ReadError> {
        let Some(Page::Present(pointers)) = self.table.pages.get(&page) else {
            return Err(inconsistent(page));
        };
        let mut node = Node::decode(&self.body(pointers[0])?).ok_or_else(|| inconsistent(page))?;
        for pointer in &pointers[1..] {
            let body = self.body(*pointer)?;
            let applied = Link::decode(&body).and_then(|link| apply(&mut node, link));
            applied.ok_or_else(|| inconsistent(page))?;
        }
        Ok(node)
    }

    fn body(&self, pointer: Pointer) -> Result<Vec<u8>, ReadError> {
        if let Some(number) = pointer.blob {
            let damaged = |how| ReadError::Damaged(format!("{BLOB_DIR}/{number} is {how}"));
            let file = self.files.blob(number)?.ok_or_else(|| damaged("missing"))?;
            return Ok(decode_blob(&file).ok_or_else(|| damaged("unreadable"))?.to_vec());
        }

        let bytes = self.files.read(pointer.offset, pointer.len)?;
        let segment = (pointer.lsn / SEGMENT_LSNS).unsigned_abs();
        let message = Message::decode(&bytes).filter(|m| m.segment == segment && m.syndrome() == 0);
        let damaged = || ReadError::Damaged(format!("{LOG_FILE} is unreadable at byte {}", pointer.offset));
        Ok(message.ok_or_else(damaged)?.body.to_vec())
    }
}

/// `None` if the link cannot belong to this node.
fn apply(node: &mut Node, link: Link<'_>) -> Option<()> {
    if node.is_merging {
        return None;
    }
    let prefix = &node.low[..node.prefix_len];
    match (link, &mut node.items) {
        (Link::Set(suffix, record), Items::Leaf(records)) => {
            let key = [prefix, suffix].concat();
            if !node.high.is_empty() && key >= node.high {
                return None;
            }
            match records.binary_search_by(|(other, _)| other.cmp(&key)) {
                Ok(index) => records[index].1 = record,
                Err(index) => records.insert(index, (key, record)),
            }
        }
        (Link::Delete(suffix), Items::Leaf(records)) => {
            records.retain(|(key, _)| key[prefix.len()..] != *suffix);
        }
        (Link::BeginChildMerge(child), Items::Index(_)) if node.merging_child.is_none() => {
            node.merging_child = Some(child);
        }
        (Link::EndChildMerge, Items::Index(children)) => {
            let merged = node.merging_child.take()?;
            children.remove(children.iter().position(|(_, child)| *child == merged)?);
        }
        (Link::BeginMerge, _) => node.is_merging = true,
        _ => return None,
    }
    Some(())
}

fn inconsistent(page: PageId) -> ReadError {
    ReadError::Damaged(format!("page {page} is missing or outdated"))
}
