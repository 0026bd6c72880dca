//! Sets of characters. All patterns share the tables of Unicode classes.

use std::collections::BTreeMap;
use std::sync::Arc;

use regex_syntax::hir::{self, ClassUnicode, ClassUnicodeRange, HirKind};
use svcnet_sync::Mutex;

/// The upper bound of the code points that have case variants.
const LAST_CASED: u32 = 0x1_ffff;

/// Sorted, disjoint ranges.
type Table = Arc<[ClassUnicodeRange]>;

/// The Unicode classes that patterns have used, by name and by whether they ignore case. Unicode has about
/// 200, so they are never removed.
static TABLES: Mutex<BTreeMap<(String, bool), Table>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
pub(crate) struct Class {
    /// A bitmap of the matching ASCII characters.
    ascii: u128,
    ranges: Box<[ClassUnicodeRange]>,
    tables: Box<[TableRef]>,
    is_negated: bool,
}

/// A Unicode class that is part of a [`Class`].
#[derive(Debug)]
struct TableRef {
    table: Table,
    is_negated: bool,
}

pub(crate) struct ClassBuilder {
    ranges: Vec<ClassUnicodeRange>,
    tables: Vec<TableRef>,
    ignores_case: bool,
    /// The characters that case folding has visited.
    pub(crate) folded_count: usize,
}

impl Class {
    pub(crate) fn contains(&self, character: char) -> bool {
        if character.is_ascii() {
            return (self.ascii >> u32::from(character)) & 1 == 1;
        }

        let is_listed = ranges_contain(&self.ranges, character)
            || self
                .tables
                .iter()
                .any(|part| ranges_contain(&part.table, character) != part.is_negated);

        is_listed != self.is_negated
    }

    /// The number of tables that [`Class::contains`] may search.
    pub(crate) fn lookups(&self, character: char) -> usize {
        if character.is_ascii() {
            0
        } else {
            self.tables.len()
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.ranges) + size_of_val(&*self.tables)
    }
}

impl ClassBuilder {
    pub(crate) fn new(ignores_case: bool) -> Self {
        Self {
            ranges: Vec::new(),
            tables: Vec::new(),
            ignores_case,
            folded_count: 0,
        }
    }

    pub(crate) fn add_range(&mut self, low: u32, high: u32) {
        // Surrogates are not characters.
        let first = char::from_u32(low).unwrap_or('\u{e000}');
        let last = char::from_u32(high).unwrap_or('\u{d7ff}');
        if first > last {
            return;
        }

        self.ranges.push(ClassUnicodeRange::new(first, last));
        if self.ignores_case && low <= LAST_CASED {
            let last_cased = char::from_u32(LAST_CASED).map_or(last, |limit| limit.min(last));
            let cased = ClassUnicodeRange::new(first, last_cased);
            self.folded_count += cased.len();

            let mut class = ClassUnicode::new([cased]);
            class.case_fold_simple();
            self.ranges.extend(class.ranges());
        }
    }

    /// Adds a class such as `\w`. `bounds` has the first and the last character of each range.
    pub(crate) fn add_ascii(&mut self, bounds: &[u8], is_negated: bool) {
        let (pairs, _) = bounds.as_chunks::<2>();
        let ranges = pairs
            .iter()
            .map(|[low, high]| ClassUnicodeRange::new((*low).into(), (*high).into()));
        let mut class = ClassUnicode::new(ranges);

        if self.ignores_case {
            self.folded_count += 128;
            class.case_fold_simple();
        }
        if is_negated {
            class.negate();
        }

        self.ranges.extend(class.ranges());
    }

    /// Adds a general category or a script. Returns false if there is none with this name.
    pub(crate) fn add_unicode(&mut self, name: &str, is_negated: bool) -> bool {
        let Some(table) = shared_table(name, self.ignores_case) else {
            return false;
        };

        let is_known = self
            .tables
            .iter()
            .any(|known| Arc::ptr_eq(&known.table, &table) && known.is_negated == is_negated);
        if !is_known {
            self.tables.push(TableRef { table, is_negated });
        }

        true
    }

    pub(crate) fn build(self, is_negated: bool) -> Class {
        let class = ClassUnicode::new(self.ranges);
        let mut ascii = ascii_bits(class.ranges());
        for TableRef { table, is_negated } in &self.tables {
            let bits = ascii_bits(table);
            ascii |= if *is_negated { !bits } else { bits };
        }

        Class {
            ascii: if is_negated { !ascii } else { ascii },
            ranges: class
                .iter()
                .filter(|range| !range.end().is_ascii())
                .copied()
                .collect(),
            tables: self.tables.into(),
            is_negated,
        }
    }
}

fn ranges_contain(ranges: &[ClassUnicodeRange], character: char) -> bool {
    let index = ranges.partition_point(|range| range.end() < character);
    ranges.get(index).is_some_and(|range| range.start() <= character)
}

fn ascii_bits(ranges: &[ClassUnicodeRange]) -> u128 {
    let mut bits = 0;
    for range in ranges.iter().take_while(|range| range.start().is_ascii()) {
        let last = u32::from(range.end()).min(127);
        bits |= (u128::MAX << u32::from(range.start())) & (u128::MAX >> (127 - last));
    }
    bits
}

/// Looks up or builds the table of a Unicode class. As in Go 1.25, case, spaces, hyphens and underscores in
/// the name are ignored.
fn shared_table(name: &str, ignores_case: bool) -> Option<Table> {
    let name = name.replace([' ', '-', '_'], "").to_ascii_lowercase();
    if !name.bytes().all(|byte| byte.is_ascii_lowercase()) {
        return None;
    }

    let key = (name, ignores_case);
    let mut tables = TABLES.lock();
    if let Some(table) = tables.get(&key) {
        return Some(table.clone());
    }

    let (name, _) = &key;
    let mut class = unicode_class(name)?;
    if ignores_case {
        class.case_fold_simple();
    }

    let table = Table::from(class.ranges());
    tables.insert(key, table.clone());
    Some(table)
}

/// Looks up a general category or a script. Go supports no other Unicode properties.
fn unicode_class(name: &str) -> Option<ClassUnicode> {
    if matches!(name, "cs" | "surrogate") {
        return Some(ClassUnicode::empty());
    }

    let parsed = regex_syntax::parse(&format!(r"\p{{gc={name}}}"))
        .ok()
        .or_else(|| regex_syntax::parse(&format!(r"\p{{sc={name}}}")).ok())?;

    match parsed.into_kind() {
        HirKind::Class(hir::Class::Unicode(class)) => Some(class),
        // A category with one member.
        HirKind::Literal(literal) => {
            let only = str::from_utf8(&literal.0).ok()?.chars().next()?;
            Some(ClassUnicode::new([ClassUnicodeRange::new(only, only)]))
        }
        _ => None,
    }
}
