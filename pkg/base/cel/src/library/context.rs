//! The state that functions share during one evaluation.

use jiff::tz::TimeZone;
use svcnet_regex::Pattern;

use crate::budget::Meter;
use crate::error::{EvalError, Result, fail};

pub(crate) type TimeZones = fn(&str) -> Option<TimeZone>;

/// Finding a zone reads a file, or decompresses a database.
const TIME_ZONE_WORK: usize = 500_000;
/// Compiling even a short pattern takes several allocations.
const PATTERN_WORK: usize = 4096;
/// How many patterns and zones are kept, so that a loop does not load them again.
const CACHED_MAX: usize = 32;

pub(crate) struct Context {
    pub(crate) meter: Meter,
    find_zone: TimeZones,
    zones: Vec<(String, TimeZone)>,
    patterns: Vec<Pattern>,
}

impl Context {
    pub(crate) fn new(meter: Meter, find_zone: TimeZones) -> Self {
        Self {
            meter,
            find_zone,
            zones: Vec::new(),
            patterns: Vec::new(),
        }
    }

    pub(super) fn time_zone(&mut self, name: &str) -> Result<TimeZone> {
        if matches!(name, "" | "UTC") {
            return Ok(TimeZone::UTC);
        }
        if let Some((_, zone)) = self.zones.iter().find(|(known, _)| known == name) {
            return Ok(zone.clone());
        }

        self.meter.charge_work(TIME_ZONE_WORK)?;
        let found = if name == "Local" {
            Some(TimeZone::system())
        } else {
            (self.find_zone)(name)
        };
        let Some(zone) = found else {
            fail!("unknown time zone {name}")
        };

        self.zones.truncate(CACHED_MAX - 1);
        self.zones.push((name.to_owned(), zone.clone()));
        Ok(zone)
    }

    /// `prefix` precedes the message if the pattern is invalid.
    pub(super) fn pattern(&mut self, source: &str, prefix: &str) -> Result<Pattern> {
        if let Some(pattern) = self.patterns.iter().find(|pattern| pattern.as_str() == source) {
            return Ok(pattern.clone());
        }

        let (compiled, bytes) = Pattern::compile(source);
        self.meter.charge_work(bytes + PATTERN_WORK)?;
        let pattern = compiled.map_err(|message| EvalError::new(format!("{prefix}{message}")))?;

        self.patterns.truncate(CACHED_MAX - 1);
        self.patterns.push(pattern.clone());
        Ok(pattern)
    }
}
