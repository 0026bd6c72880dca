//! Lists of completion indexes, such as `1,3-5`. Ranges are never expanded: one can span two billion indexes.

use std::ops::RangeInclusive;

/// Parses ascending ranges of indexes below `completions`. The errors are kube-apiserver's.
pub(super) fn parse(text: &str, completions: i64) -> Result<Vec<RangeInclusive<i64>>, String> {
    let mut ranges: Vec<RangeInclusive<i64>> = Vec::new();
    for fragment in text.split(',').filter(|_| !text.is_empty()) {
        let range = parse_range(fragment, completions)?;
        if let Some(previous) = ranges.last() {
            ascending(*previous.end(), *range.start())?;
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
        let other = b.get(b.partition_point(|other| other.end() < range.start()))?;
        (other.start() <= range.end()).then(|| *range.start().max(other.start()))
    })
}

fn parse_range(fragment: &str, completions: i64) -> Result<RangeInclusive<i64>, String> {
    let index = |text: &str| match text.parse::<i64>() {
        Ok(index) if index < completions => Ok(index),
        Ok(_) => Err(format!("too large index: {text:?}")),
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
    };

    match fragment.split_once('-') {
        None => index(fragment).map(|index| index..=index),
        Some((_, last)) if last.contains('-') => Err(format!(
            "the fragment {fragment:?} violates the requirement that an index interval can have at most two parts separated by '-'"
        )),
        Some((first, last)) => {
            let (first, last) = (index(first)?, index(last)?);
            ascending(first, last).map(|()| first..=last)
        }
    }
}

fn ascending(previous: i64, current: i64) -> Result<(), String> {
    if previous < current {
        return Ok(());
    }
    Err(format!(
        "non-increasing order, previous: {previous}, current: {current}"
    ))
}
