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
    let mut referenced = match tree.root()? {
        Some(root) => vec![(Vec::new(), root)],
        None => Vec::new(),
    };

    while let Some((_, leftmost)) = referenced.first() {
        let mut lows = HashMap::new();
        let mut children = Vec::new();
        let mut next = Some(*leftmost);
        let mut low = Vec::new();

        while let Some(page) = next {
            let node = tree.node(page)?;
            let is_linked_correctly = node.low == low && node.next.is_none() == node.high.is_empty();
            if !is_linked_correctly || lows.contains_key(&page) {
                return Err(inconsistent(page));
            }
            lows.insert(page, node.low);

            match node.items {
                Items::Leaf(items) => records.extend(items),
                Items::Index(items) => {
                    // After a crash, a child may be part of its sibling already. sled then completes the
                    // merge.
                    if let Some(child) = node.merging_child {
                        tree.node(child)?;
                    }
                    children.extend(
                        items
                            .into_iter()
                            .filter(|(_, child)| Some(*child) != node.merging_child),
                    );
                }
            }

            next = node.next;
            low = node.high;
        }

        if let Some((_, page)) = referenced.iter().find(|(low, page)| lows.get(page) != Some(low)) {
            return Err(inconsistent(*page));
        }
        if let Some((_, page)) = children.first()
            && lows.contains_key(page)
        {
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
    /// Returns the root page, or `None` if sled has not created the tree yet.
    fn root(&self) -> Result<Option<PageId>, ReadError> {
        self.page_body(COUNTER_PAGE)?;

        let meta = self.page_body(META_PAGE)?;
        let mut decoder = Decoder(&meta);
        while let Some(name) = decoder.bytes()
            && let Some(root) = decoder.varint()
        {
            if name == TREE_NAME {
                return Ok(Some(root));
            }
        }
        Ok(None)
    }

    /// The body of a page without links. Empty if the page does not exist.
    fn page_body(&self, page: PageId) -> Result<Vec<u8>, ReadError> {
        match self.table.pages.get(&page) {
            Some(Page::Present(pointers)) => self.body(pointers[0]),
            _ => Ok(Vec::new()),
        }
    }

    fn node(&self, page: PageId) -> Result<Node, ReadError> {
        let Some(Page::Present(pointers)) = self.table.pages.get(&page) else {
            return Err(inconsistent(page));
        };

        let base = self.body(pointers[0])?;
        let mut node = Node::decode(&base).ok_or_else(|| inconsistent(page))?;
        for pointer in &pointers[1..] {
            let body = self.body(*pointer)?;
            Link::decode(&body)
                .and_then(|link| apply(&mut node, link))
                .ok_or_else(|| inconsistent(page))?;
        }
        Ok(node)
    }

    fn body(&self, pointer: Pointer) -> Result<Vec<u8>, ReadError> {
        if let Some(number) = pointer.blob {
            let Some(file) = self.files.blob(number)? else {
                return Err(ReadError::Damaged(format!("{BLOB_DIR}/{number} is missing")));
            };
            return match decode_blob(&file) {
                Some(body) => Ok(body.to_vec()),
                None => Err(ReadError::Damaged(format!("{BLOB_DIR}/{number} is unreadable"))),
            };
        }

        let bytes = self.files.read(pointer.offset, pointer.len)?;
        let segment = (pointer.lsn / SEGMENT_LSNS).unsigned_abs();
        match Message::decode(&bytes) {
            Some(message) if message.segment == segment && message.syndrome() == 0 => {
                Ok(message.body.to_vec())
            }
            _ => Err(ReadError::Damaged(format!(
                "{LOG_FILE} is unreadable at byte {}",
                pointer.offset
            ))),
        }
    }
}

/// Applies a link to a node. Returns `None` if the link cannot belong to this node.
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
            let index = children.iter().position(|(_, child)| *child == merged)?;
            children.remove(index);
        }
        (Link::BeginMerge, _) => node.is_merging = true,
        _ => return None,
    }

    Some(())
}

fn inconsistent(page: PageId) -> ReadError {
    ReadError::Damaged(format!("page {page} is missing or outdated"))
}
