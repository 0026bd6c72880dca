//! The duration format of the Gateway API.

use std::time::Duration;

/// `ms` precedes `m`, which is its prefix.
const DURATION_UNITS_MS: [(&str, u64); 4] = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];

/// A duration of GEP-2257: up to four numbers of at most five digits, each with its unit, as in `1m30s`.
pub fn duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut total = Duration::ZERO;

    for _ in 0..4 {
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        if digits > 5 {
            return None;
        }

        let (number, tail) = rest.split_at(digits);
        let number: u64 = number.parse().ok()?;
        let (unit_ms, tail) = DURATION_UNITS_MS
            .iter()
            .find_map(|(suffix, unit_ms)| Some((unit_ms, tail.strip_prefix(suffix)?)))?;
        total += Duration::from_millis(number * unit_ms);

        rest = tail;
        if rest.is_empty() {
            return Some(total);
        }
    }

    None
}
