//! The schedules of CronJobs, as in `*/5 1-3 * jan mon`, `@daily` and `@every 90m`. Syntax and messages are
//! those of the Go package `robfig/cron` (ParseStandard), which Kubernetes uses.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use jiff::civil::{Date, time};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::GoDuration;

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
/// The number of days to search before concluding that a schedule never matches, such as `0 0 30 2 *`.
const DAYS_MAX: usize = 5 * 366;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CronSchedule(Rule);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Rule {
    Every(SignedDuration),
    Calendar(Fields),
}

/// The five fields of a schedule, each as a bit mask of the matching values.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Whether a day must match both `days` and `weekdays`, as when either is `*`. Otherwise one match
    /// suffices.
    requires_day_and_weekday: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CronError(String);

impl CronError {
    fn duration(text: &str, reason: &dyn fmt::Display) -> Self {
        Self(format!("failed to parse duration {text}: {reason}"))
    }

    fn range(text: &str, reason: &str) -> Self {
        Self(format!("{reason}: {text}"))
    }
}

/// The values that a field or one of its ranges matches.
struct FieldValues {
    bits: u64,
    /// Whether the text is `*` or `?`.
    is_wildcard: bool,
}

impl FromStr for CronSchedule {
    type Err = CronError;

    fn from_str(text: &str) -> Result<Self, CronError> {
        let standard = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            _ if text.starts_with('@') => return parse_every(text),
            _ => text,
        };

        let fields: Vec<&str> = standard.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            let count = fields.len();
            let all = fields.join(" ");
            return Err(CronError(format!(
                "expected exactly 5 fields, found {count}: [{all}]"
            )));
        };

        let minutes = parse_field(minutes, &(0..=59), &[])?;
        let hours = parse_field(hours, &(0..=23), &[])?;
        let days = parse_field(days, &(1..=31), &[])?;
        let months = parse_field(months, &(1..=12), &MONTHS)?;
        let weekdays = parse_field(weekdays, &(0..=6), &WEEKDAYS)?;

        Ok(Self(Rule::Calendar(Fields {
            minutes: minutes.bits,
            hours: hours.bits,
            days: days.bits,
            months: months.bits,
            weekdays: weekdays.bits,
            requires_day_and_weekday: days.is_wildcard || weekdays.is_wildcard,
        })))
    }
}

fn parse_every(text: &str) -> Result<CronSchedule, CronError> {
    let Some(duration) = text.strip_prefix("@every ") else {
        return Err(CronError(format!("unrecognized descriptor: {text}")));
    };

    let parsed: GoDuration = duration
        .parse()
        .map_err(|reason| CronError::duration(text, &reason))?;
    let interval = SignedDuration::try_from(parsed.positive().unwrap_or_default())
        .map_err(|reason| CronError::duration(text, &reason))?;

    // Kubernetes rounds to whole seconds.
    let seconds = interval.as_secs().max(1);
    Ok(CronSchedule(Rule::Every(SignedDuration::from_secs(seconds))))
}

/// Parses ranges that are separated by commas, such as `1-5,*/15`.
fn parse_field(text: &str, allowed: &RangeInclusive<u32>, names: &[&str]) -> Result<FieldValues, CronError> {
    let mut bits = 0;
    let mut is_wildcard = false;
    for range in text.split(',').filter(|range| !range.is_empty()) {
        let values = parse_range(range, allowed, names)?;
        bits |= values.bits;
        is_wildcard |= values.is_wildcard;
    }

    Ok(FieldValues { bits, is_wildcard })
}

fn parse_range(text: &str, allowed: &RangeInclusive<u32>, names: &[&str]) -> Result<FieldValues, CronError> {
    let min = *allowed.start();
    let max = *allowed.end();

    let parts: Vec<&str> = text.split('/').collect();
    let bounds: Vec<&str> = parts[0].split('-').collect();
    let is_any = ["*", "?"].contains(&bounds[0]);
    let (start, mut end) = match bounds[..] {
        _ if is_any => (min, max),
        [one] => {
            let value = parse_number(one, min, names)?;
            (value, value)
        }
        [start, end] => {
            let start = parse_number(start, min, names)?;
            let end = parse_number(end, min, names)?;
            (start, end)
        }
        _ => return Err(CronError::range(text, "too many hyphens")),
    };

    let step = match parts[..] {
        [_] => 1,
        [_, step] => {
            // `5/15` means `5-59/15`.
            if bounds.len() == 1 {
                end = max;
            }
            parse_number(step, 0, &[])?
        }
        _ => return Err(CronError::range(text, "too many slashes")),
    };

    if start < min {
        let reason = format!("beginning of range ({start}) below minimum ({min})");
        return Err(CronError::range(text, &reason));
    }
    if end > max {
        let reason = format!("end of range ({end}) above maximum ({max})");
        return Err(CronError::range(text, &reason));
    }
    if start > end {
        let reason = format!("beginning of range ({start}) beyond end of range ({end})");
        return Err(CronError::range(text, &reason));
    }

    let Some(step_size) = usize::try_from(step).ok().filter(|step| *step > 0) else {
        return Err(CronError::range(
            text,
            "step of range should be a positive number",
        ));
    };

    let bits = (start..=end)
        .step_by(step_size)
        .fold(0, |bits, value| bits | (1_u64 << value));
    Ok(FieldValues {
        bits,
        is_wildcard: is_any && step == 1,
    })
}

/// Parses a number or one of `names`. The first name has the value `first`.
fn parse_number(text: &str, first: u32, names: &[&str]) -> Result<u32, CronError> {
    let lower = text.to_lowercase();
    if let Some((_, value)) = names.iter().zip(first..).find(|(name, _)| **name == lower) {
        return Ok(value);
    }

    let value: i64 = text.parse().map_err(|_| {
        CronError(format!(
            "failed to parse int from {text}: strconv.Atoi: parsing {text:?}: invalid syntax"
        ))
    })?;
    u32::try_from(value).map_err(|_| CronError(format!("negative number ({value}) not allowed: {text}")))
}

impl CronSchedule {
    /// The first time after `after`.
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        match &self.0 {
            Rule::Every(interval) => {
                let start = Timestamp::from_second(after.as_second()).ok()?;
                start.checked_add(*interval).ok()
            }
            Rule::Calendar(fields) => {
                let mut day = after.to_zoned(zone.clone()).date();
                for _ in 0..DAYS_MAX {
                    let found = fields.times(day, zone).into_iter().find(|time| *time > after);
                    if found.is_some() {
                        return found;
                    }
                    day = day.tomorrow().ok()?;
                }
                None
            }
        }
    }

    /// The last time after `after` and not after `until`.
    pub fn last(&self, after: Timestamp, until: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        match &self.0 {
            Rule::Every(interval) => {
                let elapsed = until.as_second() - after.as_second();
                let count = elapsed / interval.as_secs();
                if count <= 0 {
                    return None;
                }

                Timestamp::from_second(after.as_second() + count * interval.as_secs()).ok()
            }
            Rule::Calendar(fields) => {
                let first = after.to_zoned(zone.clone()).date();
                let mut day = until.to_zoned(zone.clone()).date();

                for _ in 0..DAYS_MAX {
                    let found = fields
                        .times(day, zone)
                        .into_iter()
                        .rev()
                        .find(|time| *time <= until);
                    if found.is_some() || day <= first {
                        return found.filter(|time| *time > after);
                    }
                    day = day.yesterday().ok()?;
                }
                None
            }
        }
    }
}

fn has_bit(bits: u64, value: i8) -> bool {
    (bits >> value) & 1 == 1
}

impl Fields {
    fn matches_day(&self, day: Date) -> bool {
        let month_day = has_bit(self.days, day.day());
        let weekday = has_bit(self.weekdays, day.weekday().to_sunday_zero_offset());
        let is_day_match = if self.requires_day_and_weekday {
            month_day && weekday
        } else {
            month_day || weekday
        };

        has_bit(self.months, day.month()) && is_day_match
    }

    /// The matching times on a day. Times that a daylight saving change skips are missing, and repeated ones
    /// appear twice.
    fn times(&self, day: Date, zone: &TimeZone) -> Vec<Timestamp> {
        let mut times = Vec::new();
        if !self.matches_day(day) {
            return times;
        }

        for hour in (0..24).filter(|hour| has_bit(self.hours, *hour)) {
            for minute in (0..60).filter(|minute| has_bit(self.minutes, *minute)) {
                let at = day.to_datetime(time(hour, minute, 0, 0));
                let offsets: &[_] = match zone.to_ambiguous_timestamp(at).offset() {
                    AmbiguousOffset::Unambiguous { offset } => &[offset],
                    AmbiguousOffset::Fold { before, after } => &[before, after],
                    AmbiguousOffset::Gap { .. } => &[],
                };
                times.extend(offsets.iter().filter_map(|offset| offset.to_timestamp(at).ok()));
            }
        }

        times.sort();
        times
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(schedule: &str, after: &str, zone: &str) -> String {
        let zone = TimeZone::posix(zone).unwrap();
        let schedule: CronSchedule = schedule.parse().unwrap();
        let next = schedule.next(after.parse().unwrap(), &zone).unwrap();
        assert_eq!(schedule.last(after.parse().unwrap(), next, &zone), Some(next));
        next.to_string()
    }

    #[test]
    fn the_next_time_matches_all_fields() {
        let after = "2026-01-01T00:00:00Z";

        for (schedule, expected) in [
            ("*/5 * * * *", "2026-01-01T00:05:00Z"),
            ("0 0 * * *", "2026-01-02T00:00:00Z"),
            ("30 2 29 feb ?", "2028-02-29T02:30:00Z"),
            ("0 0 13 * fri", "2026-01-02T00:00:00Z"),
            ("0 0 * * 1-2", "2026-01-05T00:00:00Z"),
            ("7/20 3 * * *", "2026-01-01T03:07:00Z"),
            ("@every 1h30m", "2026-01-01T01:30:00Z"),
        ] {
            assert_eq!(next(schedule, after, "UTC0"), expected, "{schedule}");
        }

        let never: CronSchedule = "0 0 31 2 *".parse().unwrap();
        assert_eq!(never.next(after.parse().unwrap(), &TimeZone::UTC), None);
    }

    #[test]
    fn changes_of_the_clock_skip_and_repeat_times() {
        const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

        for (after, expected) in [
            ("2026-03-28T02:00:00Z", "2026-03-30T00:30:00Z"),
            ("2026-10-24T22:00:00Z", "2026-10-25T00:30:00Z"),
            ("2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z"),
        ] {
            assert_eq!(next("30 2 * * *", after, BERLIN), expected);
        }
    }

    fn last_noon(after: &str, until: &str) -> Option<Timestamp> {
        let schedule: CronSchedule = "0 12 * * *".parse().unwrap();
        schedule.last(after.parse().unwrap(), until.parse().unwrap(), &TimeZone::UTC)
    }

    #[test]
    fn the_last_time_is_found_after_a_long_pause() {
        let noon: Timestamp = "2026-03-01T12:00:00Z".parse().unwrap();

        assert_eq!(
            last_noon("2025-01-01T00:00:00Z", "2026-03-02T11:59:59Z"),
            Some(noon)
        );
        assert_eq!(last_noon("2026-03-01T12:00:00Z", "2026-03-02T11:59:59Z"), None);
    }

    #[test]
    fn wrong_schedules_are_named() {
        for (schedule, expected) in [
            ("* * *", "expected exactly 5 fields, found 3: [* * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("@sometimes", "unrecognized descriptor: @sometimes"),
        ] {
            assert_eq!(
                schedule.parse::<CronSchedule>().unwrap_err().to_string(),
                expected
            );
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_panics(text in "[-@*/?,0-9 a-z]{0,24}") {
            if let Ok(schedule) = text.parse::<CronSchedule>() {
                let after: Timestamp = "2026-12-24T18:30:20Z".parse().unwrap();
                let next = schedule.next(after, &TimeZone::UTC);
                proptest::prop_assert!(next.is_none_or(|next| next > after));
            }
        }
    }
}
