//! What a schema needs from `svcnet-api`, which depends on this crate.

use std::panic::RefUnwindSafe;

use jiff::tz::TimeZone;
use serde_json::Value;

/// The schema of ObjectMeta, for embedded resources, and the time zones, for rules.
pub trait Host: Sync + RefUnwindSafe {
    /// Emulates decoding into ObjectMeta and encoding again, and returns the unknown fields, as in
    /// `metadata.foo`. Malformed metadata is left for validation to report.
    fn coerce_metadata(&self, metadata: &mut Value) -> Vec<String>;

    /// The error of decoding into ObjectMeta, if any.
    fn metadata_error(&self, metadata: &Value) -> Option<String>;

    /// The function that finds a time zone by its IANA name.
    fn time_zones(&self) -> fn(&str) -> Option<TimeZone>;
}

/// The host for schemas without embedded resources, whose rules use no time zones.
pub const STANDALONE: &dyn Host = &Standalone;

struct Standalone;

impl Host for Standalone {
    fn coerce_metadata(&self, _: &mut Value) -> Vec<String> {
        Vec::new()
    }

    fn metadata_error(&self, _: &Value) -> Option<String> {
        None
    }

    fn time_zones(&self) -> fn(&str) -> Option<TimeZone> {
        |_| None
    }
}
