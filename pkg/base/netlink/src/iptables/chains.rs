//! Removes chains of legacy iptables. The kernel replaces a table only as a whole, so this module reads it,
//! omits the chains and the rules that jump to them, and writes the rest back, as `iptables` does for every
//! change.

use std::collections::BTreeSet;
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use super::{
    INFO_HOOK_ENTRY_AT, INFO_NUM_ENTRIES_AT, INFO_VALID_HOOKS_AT, Layout, TARGET_HEADER, Table, offset_at,
    socket_level,
};
use crate::attr::u32_at;
use crate::nft::Family;

/// The socket option `IPT_SO_SET_REPLACE`, or `IP6T_SO_SET_REPLACE`.
const REPLACE: libc::c_int = 64;
/// The socket option `IPT_SO_SET_ADD_COUNTERS`, or `IP6T_SO_SET_ADD_COUNTERS`.
const ADD_COUNTERS: libc::c_int = 65;
/// The size of `struct ipt_replace` before the pointer to the counters.
const REPLACE_HEADER: usize = 88;
/// The size of `struct xt_counters`.
const COUNTERS: usize = 16;
/// Length of a table's name.
const NAME: usize = 32;
/// The file that `iptables` locks while it changes a table.
const LOCK: &str = "/run/xtables.lock";

/// The chains of a table that are not built in. Empty if the table does not exist.
pub fn legacy_chains(family: Family, table: &str) -> io::Result<Vec<String>> {
    let Some(table) = Table::read(family, table)? else {
        return Ok(Vec::new());
    };

    let entries = parse(&Layout::of(family), table.entries());
    Ok(entries.into_iter().filter_map(|entry| entry.chain_name).collect())
}

/// Removes the chains with these names, and the rules that jump to them. Returns whether any existed.
pub fn remove_legacy_chains(
    family: Family,
    table: &str,
    should_remove: impl Fn(&str) -> bool,
) -> io::Result<bool> {
    // Without the lock, a concurrent change by another program would be lost.
    let lock = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(LOCK)?;
    lock.lock()?;

    let Some(current) = Table::read(family, table)? else {
        return Ok(false);
    };

    let layout = Layout::of(family);
    let before = parse(&layout, current.entries());
    let Some(after) = remove_chains(&layout, current.entries(), &before, should_remove) else {
        return Ok(false);
    };

    replace(family, table, &current, before.len(), &after)?;
    Ok(true)
}

/// An entry of a table: a rule, a policy, or the head of a chain.
struct Entry {
    at: usize,
    length: usize,
    /// The name of the chain that begins here.
    chain_name: Option<String>,
    /// The offset of the entry that a rule jumps to.
    target: Option<usize>,
}

fn parse(layout: &Layout, table: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut at = 0;
    while let Some(entry) = table.get(at..)
        && let Some(length) = offset_at(entry, layout.offsets + 2).filter(|length| *length > 0)
    {
        let verdict = layout.verdict(entry);
        entries.push(Entry {
            at,
            length,
            chain_name: chain_name(layout, entry),
            target: verdict.and_then(|verdict| usize::try_from(verdict).ok()),
        });
        at += length;
    }

    // The table's terminator looks like the head of an unnamed chain.
    if let Some(last) = entries.last_mut() {
        last.chain_name = None;
    }
    entries
}

/// The name of a chain, if the entry has the target `ERROR`, which contains it.
fn chain_name(layout: &Layout, entry: &[u8]) -> Option<String> {
    let target = entry.get(offset_at(entry, layout.offsets)?..)?;
    if c_string(target.get(2..31)?)? != "ERROR" {
        return None;
    }
    c_string(target.get(32..62)?).map(str::to_string)
}

/// Returns `None` if the NUL is missing or the string is not UTF-8.
fn c_string(bytes: &[u8]) -> Option<&str> {
    CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()
}

/// The new contents of a table.
struct Contents {
    entries: Vec<u8>,
    /// The old and the new offset of each remaining entry.
    offset_map: Vec<(usize, usize)>,
    counters: Vec<u8>,
}

impl Contents {
    /// The new offset of an entry, or that of the next entry if it was removed.
    fn new_offset(&self, old_offset: usize) -> usize {
        let next = self
            .offset_map
            .partition_point(|(before, _)| *before < old_offset);
        self.offset_map
            .get(next)
            .map_or(self.entries.len(), |(_, after)| *after)
    }
}

/// Returns the table without the selected chains and the jumps to them, or `None` if no chain is selected.
fn remove_chains(
    layout: &Layout,
    table: &[u8],
    entries: &[Entry],
    should_remove: impl Fn(&str) -> bool,
) -> Option<Contents> {
    let mut removed = BTreeSet::new();
    let mut in_removed_chain = false;
    for (index, entry) in entries.iter().enumerate() {
        match &entry.chain_name {
            Some(name) => in_removed_chain = should_remove(name),
            // The last entry terminates the table, and belongs to no chain.
            None if index + 1 == entries.len() => in_removed_chain = false,
            None => {}
        }

        if in_removed_chain {
            removed.insert(entry.at);
        }
    }

    if removed.is_empty() {
        return None;
    }

    let mut contents = Contents {
        entries: Vec::new(),
        offset_map: Vec::new(),
        counters: Vec::new(),
    };

    let mut jumps = Vec::new();
    for entry in entries {
        let jumps_to_removed = entry.target.is_some_and(|target| removed.contains(&target));
        if removed.contains(&entry.at) || jumps_to_removed {
            continue;
        }

        let at = contents.entries.len();
        let bytes = table.get(entry.at..entry.at + entry.length)?;
        contents.offset_map.push((entry.at, at));
        contents
            .counters
            .extend(bytes.get(layout.counters..layout.counters + COUNTERS)?);

        // The verdict follows the header of the target.
        let verdict = at + offset_at(bytes, layout.offsets)? + TARGET_HEADER;
        if let Some(target) = entry.target {
            jumps.push((verdict, target));
        }
        contents.entries.extend(bytes);
    }

    for (verdict, target) in jumps {
        let target = u32::try_from(contents.new_offset(target)).ok()?;
        contents.entries[verdict..verdict + 4].copy_from_slice(&target.to_ne_bytes());
    }

    Some(contents)
}

/// Writes a table that had `old_count` entries, and restores the counters of its rules.
fn replace(
    family: Family,
    name: &str,
    current: &Table,
    old_count: usize,
    after: &Contents,
) -> io::Result<()> {
    let count = to_u32(after.offset_map.len())?;

    // The kernel returns the old counters here.
    let mut counters = vec![0u64; old_count * 2];

    let mut request = vec![0; NAME];
    request[..name.len()].copy_from_slice(name.as_bytes());

    let hooks = u32_at(&current.info, INFO_VALID_HOOKS_AT).unwrap_or_default();
    request.extend(hooks.to_ne_bytes());
    request.extend(count.to_ne_bytes());
    request.extend(to_u32(after.entries.len())?.to_ne_bytes());

    // Append the offsets of the first and last entry of each built-in chain.
    for at in (INFO_HOOK_ENTRY_AT..INFO_NUM_ENTRIES_AT).step_by(4) {
        let offset = u32_at(&current.info, at).unwrap_or_default() as usize;
        request.extend(to_u32(after.new_offset(offset))?.to_ne_bytes());
    }

    request.extend(to_u32(old_count)?.to_ne_bytes());
    debug_assert_eq!(request.len(), REPLACE_HEADER);
    request.extend((counters.as_mut_ptr() as usize).to_ne_bytes());
    request.extend(&after.entries);
    write(current, family, REPLACE, &request)?;

    let mut request = vec![0; NAME];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request.extend(count.to_ne_bytes());
    request.extend([0; 4]);
    request.extend(&after.counters);
    write(current, family, ADD_COUNTERS, &request)
}

fn to_u32(value: usize) -> io::Result<u32> {
    u32::try_from(value).map_err(io::Error::other)
}

fn write(table: &Table, family: Family, option: libc::c_int, request: &[u8]) -> io::Result<()> {
    let level = socket_level(family);
    let length = libc::socklen_t::try_from(request.len()).map_err(io::Error::other)?;

    // SAFETY: the kernel reads `length` bytes of `request`, which is that long and lives through the call. It
    // writes as many counters as the table had entries to the buffer that `replace` allocates for them, which
    // outlives this call.
    let outcome = unsafe {
        libc::setsockopt(
            table.socket.as_raw_fd(),
            level,
            option,
            request.as_ptr().cast(),
            length,
        )
    };

    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
