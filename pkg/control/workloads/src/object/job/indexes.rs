//! Sets of completion indexes, written as in `0-3,5`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

/// The ends of disjoint, non-adjacent ranges, keyed by their starts. A short string can describe 2^31
/// indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Indexes(BTreeMap<i32, i32>);

impl Indexes {
    /// Parses a set, keeping the indexes below `completions`.
    pub(crate) fn parse(text: &str, completions: i32) -> Self {
        let mut indexes = Self::default();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let Ok(first) = first.parse::<i32>()
                && let Ok(last) = last.parse::<i32>()
            {
                indexes.insert_range(first.max(0)..last.saturating_add(1).min(completions));
            }
        }
        indexes
    }

    pub(crate) fn contains(&self, index: i32) -> bool {
        let nearest = self.0.range(..=index).next_back();
        nearest.is_some_and(|(_, end)| index < *end)
    }

    pub(crate) fn insert(&mut self, index: i32) {
        self.insert_range(index..index.saturating_add(1));
    }

    fn insert_range(&mut self, mut new: Range<i32>) {
        if new.is_empty() {
            return;
        }

        while let Some((&start, &end)) = self.0.range(..=new.end).next_back()
            && end >= new.start
        {
            self.0.remove(&start);
            new = start.min(new.start)..end.max(new.end);
        }
        self.0.insert(new.start, new.end);
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        let mut union = self.clone();
        for (start, end) in &other.0 {
            union.insert_range(*start..*end);
        }
        union
    }

    /// The indexes below `completions` that are not in the set, in ascending order.
    pub(crate) fn complement(&self, completions: i32) -> impl Iterator<Item = i32> {
        let starts = std::iter::once(0).chain(self.0.values().copied());
        let ends = self.0.keys().copied().chain([completions]);
        starts
            .zip(ends)
            .flat_map(move |(start, end)| start..end.min(completions))
    }

    pub(crate) fn len(&self) -> i32 {
        self.0.iter().map(|(start, end)| end - start).sum()
    }

    /// The number of indexes in both sets.
    pub(crate) fn intersection_len(&self, other: &Self) -> i32 {
        other.len() - (self.union(other).len() - self.len())
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (first, end) in &self.0 {
            let last = end - 1;
            write!(f, "{separator}{first}")?;
            match last - first {
                0 => {}
                // Kubernetes writes two adjacent indexes as a list, not a range.
                1 => write!(f, ",{last}")?,
                _ => write!(f, "-{last}")?,
            }
            separator = ",";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_and_written() {
        for text in ["", "0", "0,1", "0-2", "1,3-5,7"] {
            assert_eq!(Indexes::parse(text, 100).to_string(), text);
        }
        assert_eq!(Indexes::parse("0-9", 3).to_string(), "0-2");
        assert_eq!(
            Indexes::parse("0-9", 3).intersection_len(&Indexes::parse("2-5", 9)),
            1
        );
    }

    #[test]
    fn huge_ranges_are_not_enumerated() {
        let mut indexes = Indexes::parse("7-2147483645,0-2,1-4,9", i32::MAX);
        assert_eq!(indexes.to_string(), "0-4,7-2147483645");
        assert_eq!(
            indexes.complement(i32::MAX).collect::<Vec<_>>(),
            [5, 6, i32::MAX - 1]
        );
        assert_eq!(indexes.intersection_len(&indexes), i32::MAX - 3);

        for index in [5, i32::MAX - 1, 6] {
            indexes.insert(index);
        }
        assert_eq!(indexes.len(), i32::MAX);
        assert_eq!(indexes.to_string(), "0-2147483646");
    }
}
