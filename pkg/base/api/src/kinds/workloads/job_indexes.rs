//! Lists of completion indexes, such as `1,3-5`. Ranges are never expanded: one can span two billion indexes.

use std::ops::RangeInclusive;

/// The messages are kube-apiserver's.
#[derive(Debug, thiserror::Error)]
pub(super) enum IndexError {
    #[error("too large index: {0:?}")]
    TooLarge(String),
    #[error("cannot convert string to integer for index: {0:?}")]
    NotAnInteger(String),
    #[error(
        "the fragment {0:?} violates the requirement that an index interval can have at most two parts \
         separated by '-'"
    )]
    TooManyParts(String),
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NotIncreasing { previous: i64, current: i64 },
}

/// Parses ascending ranges of indexes below `completions`.
pub(super) fn parse(text: &str, completions: i64) -> Result<Vec<RangeInclusive<i64>>, IndexError> {
    if text.is_empty() {
        return Ok(Vec::new());
    }

    let mut ranges: Vec<RangeInclusive<i64>> = Vec::new();
    for fragment in text.split(',') {
        let range = parse_range(fragment, completions)?;
        if let Some(previous) = ranges.last() {
            check_ascending(*previous.end(), *range.start())?;
        }
        ranges.push(range);
    }

    Ok(ranges)
}

pub(super) fn count(ranges: &[RangeInclusive<i64>]) -> i64 {
    ranges.iter().map(|range| range.end() - range.start() + 1).sum()
}

/// The lowest index that is in both lists.
pub(super) fn first_common(a: &[RangeInclusive<i64>], b: &[RangeInclusive<i64>]) -> Option<i64> {
    a.iter().find_map(|range| {
        let position = b.partition_point(|other| other.end() < range.start());
        let other = b.get(position)?;
        if other.start() > range.end() {
            return None;
        }
        Some(*range.start().max(other.start()))
    })
}

fn parse_range(fragment: &str, completions: i64) -> Result<RangeInclusive<i64>, IndexError> {
    let Some((first, last)) = fragment.split_once('-') else {
        let index = parse_index(fragment, completions)?;
        return Ok(index..=index);
    };
    if last.contains('-') {
        return Err(IndexError::TooManyParts(fragment.to_string()));
    }

    let first = parse_index(first, completions)?;
    let last = parse_index(last, completions)?;
    check_ascending(first, last)?;
    Ok(first..=last)
}

fn parse_index(text: &str, completions: i64) -> Result<i64, IndexError> {
    match text.parse::<i64>() {
        Ok(index) if index < completions => Ok(index),
        Ok(_) => Err(IndexError::TooLarge(text.to_string())),
        Err(_) => Err(IndexError::NotAnInteger(text.to_string())),
    }
}

fn check_ascending(previous: i64, current: i64) -> Result<(), IndexError> {
    if previous >= current {
        return Err(IndexError::NotIncreasing { previous, current });
    }
    Ok(())
}
