//! Timestamps and durations.

use std::fmt;

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime, Time};

/// In nanoseconds.
pub(crate) const SECOND: i64 = 1_000_000_000;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// The years 1 to 9999. The last day is beyond the range of `jiff::Timestamp`.
const SECONDS_RANGE: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// An instant, and the offset with which it was written.
#[derive(Clone, Copy, Debug)]
pub struct Timestamp {
    seconds: i64,
    subsecond: i32,
    offset_seconds: i32,
}

impl Timestamp {
    pub(crate) fn from_seconds(seconds: i64) -> Option<Self> {
        if !SECONDS_RANGE.contains(&seconds) {
            return None;
        }

        Some(Self {
            seconds,
            subsecond: 0,
            offset_seconds: 0,
        })
    }

    /// RFC 3339, as strictly as Go parses it.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (date, time) = text.split_once('T')?;
        let (clock, rest) = time.split_at_checked(8)?;
        let [hour, minute, second] = parse_numbers(clock, ':', [2, 2, 2])?;
        let clock = Time::new(hour as i8, minute as i8, second as i8, 0).ok()?;
        let local = parse_date(date)?.to_datetime(clock);

        let zone_start = rest.find(['Z', '+', '-'])?;
        let (fraction, zone) = rest.split_at(zone_start);
        let subsecond = match fraction.strip_prefix(['.', ',']) {
            Some(digits) if is_digits(digits) => format!("{digits:0<9.9}").parse().ok()?,
            None if fraction.is_empty() => 0,
            _ => return None,
        };
        let offset_seconds = parse_offset(zone)?;

        let instant = Self::from_seconds(local.duration_since(EPOCH).as_secs() - i64::from(offset_seconds))?;
        Some(Self {
            subsecond,
            offset_seconds,
            ..instant
        })
    }

    /// The formats `date` and `date-time` of a schema.
    pub(crate) fn parse_schema(text: &str) -> Option<Self> {
        let text = text.to_ascii_uppercase();
        ["", "Z", "T00:00:00Z"]
            .into_iter()
            .find_map(|rest| Self::parse(&(text.clone() + rest)))
    }

    pub(crate) fn seconds(self) -> i64 {
        self.seconds
    }

    pub(crate) fn nanoseconds(self) -> i128 {
        i128::from(self.seconds) * i128::from(SECOND) + i128::from(self.subsecond)
    }

    pub(crate) fn plus(self, nanoseconds: i128) -> Option<Self> {
        let sum = self.nanoseconds() + nanoseconds;
        let seconds = i64::try_from(sum.div_euclid(i128::from(SECOND))).ok()?;
        let whole = Self::from_seconds(seconds)?;
        Some(Self {
            seconds: whole.seconds,
            subsecond: sum.rem_euclid(SECOND.into()) as i32,
            ..self
        })
    }

    /// The date and time at an offset from UTC.
    pub(crate) fn civil(self, offset_seconds: i64) -> DateTime {
        let since_epoch = SignedDuration::from_secs(self.seconds.saturating_add(offset_seconds));
        EPOCH
            .saturating_add(since_epoch)
            .saturating_add(SignedDuration::from_nanos(self.subsecond.into()))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.civil(self.offset_seconds.into()))?;
        if self.offset_seconds == 0 {
            return f.write_str("Z");
        }

        let sign = if self.offset_seconds < 0 { '-' } else { '+' };
        let minutes = self.offset_seconds.abs() / 60;
        write!(f, "{sign}{:02}:{:02}", minutes / 60, minutes % 60)
    }
}

/// `Z`, or an offset such as `-08:00`. The result is in seconds.
fn parse_offset(zone: &str) -> Option<i32> {
    let (sign, offset) = match zone.split_at(1) {
        ("Z", "") => return Some(0),
        ("+", offset) => (1, offset),
        ("-", offset) => (-1, offset),
        _ => return None,
    };

    let [hours, minutes] = parse_numbers(offset, ':', [2, 2])?;
    if hours > 24 || minutes > 60 {
        return None;
    }

    Some(sign * (hours * 3600 + minutes * 60))
}

pub(super) fn parse_date(text: &str) -> Option<Date> {
    let [year, month, day] = parse_numbers(text, '-', [4, 2, 2])?;
    Date::new(year as i16, month as i8, day as i8).ok()
}

pub(super) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Reads separated numbers of fixed widths.
fn parse_numbers<const N: usize>(text: &str, separator: char, widths: [usize; N]) -> Option<[i32; N]> {
    let mut parts = text.splitn(N, separator);
    let mut numbers = [0; N];
    for (number, width) in numbers.iter_mut().zip(widths) {
        let part = parts.next()?;
        if part.len() != width || !is_digits(part) {
            return None;
        }
        *number = part.parse().ok()?;
    }

    Some(numbers)
}

/// Like Go's `time.ParseDuration`. The result is in nanoseconds.
pub(crate) fn parse_duration(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }

    let mut total: i128 = 0;
    loop {
        let unit_start = rest.find(|c| !is_numeric(c))?;
        let (number, after) = rest.split_at(unit_start);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        rest = after;

        let unit = i128::from(match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1000,
            "ms" => 1_000_000,
            "s" => SECOND,
            "m" => 60 * SECOND,
            "h" => 3600 * SECOND,
            _ => return None,
        });

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if !is_digits(&format!("{whole}{fraction}")) {
            return None;
        }

        let whole: u64 = format!("0{whole}").parse().ok()?;
        let fraction: u64 = format!("{fraction:0<18.18}").parse().ok()?;
        total =
            total.checked_add(i128::from(whole) * unit + i128::from(fraction) * unit / 10_i128.pow(18))?;

        if rest.is_empty() {
            let signed = if text.starts_with('-') { -total } else { total };
            return signed.try_into().ok();
        }
    }
}

fn is_numeric(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

struct DurationUnit {
    abbreviations: &'static [&'static str],
    /// The prefix of the unit's long names.
    prefix: &'static str,
    nanoseconds: i64,
}

const fn unit(
    abbreviations: &'static [&'static str],
    prefix: &'static str,
    nanoseconds: i64,
) -> DurationUnit {
    DurationUnit {
        abbreviations,
        prefix,
        nanoseconds,
    }
}

const UNITS: [DurationUnit; 8] = [
    unit(&["ns"], "nano", 1),
    unit(&["us", "µs"], "micro", 1000),
    unit(&["ms"], "milli", 1_000_000),
    unit(&["s"], "sec", SECOND),
    unit(&["m"], "min", 60 * SECOND),
    unit(&["h", "hr"], "hour", 3600 * SECOND),
    unit(&["d"], "day", 86_400 * SECOND),
    unit(&["w", "wk"], "week", 604_800 * SECOND),
];

/// The format `duration` of a schema, which also allows `3 days` and `1w`.
pub(crate) fn parse_schema_duration(text: &str) -> Option<i64> {
    if let Some(nanoseconds) = parse_duration(text) {
        return Some(nanoseconds);
    }

    let mut total: Option<i64> = None;
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let after = rest[start..].trim_start_matches(|c: char| c.is_ascii_digit());
        let count: i64 = rest[start..rest.len() - after.len()].parse().ok()?;
        let after = after.trim_ascii_start();
        rest = after.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == 'µ');

        let name = after[..after.len() - rest.len()].to_ascii_lowercase();
        for unit in &UNITS {
            if unit.abbreviations.contains(&name.as_str()) || name.starts_with(unit.prefix) {
                let nanoseconds = count.checked_mul(unit.nanoseconds)?;
                total = Some(total.unwrap_or(0).checked_add(nanoseconds)?);
            }
        }
    }

    total
}

pub(crate) fn format_duration(nanoseconds: i64) -> String {
    format!(
        "{}s",
        (nanoseconds / SECOND) as f64 + (nanoseconds % SECOND) as f64 / 1e9
    )
}
