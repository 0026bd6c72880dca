//! Durations on the command line.

use std::time::Duration;

use anyhow::Context as _;
use svcnet_api::types::GoDuration;

/// Parses `90s`, `24h`, `1h30m` and `30d`: Go's units, plus days. Rejects fractions of a second, because a
/// token with a lifetime of 0 s would never expire.
pub(crate) fn parse(text: &str) -> anyhow::Result<Duration> {
    GoDuration::with_days(text.trim())
        .ok()
        .and_then(GoDuration::positive)
        .filter(|duration| duration.subsec_nanos() == 0)
        .with_context(|| format!("{text:?} is not a duration like 90s, 24h, 1h30m or 30d"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        for (text, seconds) in [
            ("0", 0),
            ("90s", 90),
            ("24h", 86_400),
            ("24h0m0s", 86_400),
            ("1h30m", 5400),
            ("30d", 2_592_000),
        ] {
            assert_eq!(parse(text).unwrap().as_secs(), seconds, "{text}");
        }

        for text in [
            "",
            "24",
            "h",
            "1w",
            "500ms",
            "-1h",
            "99999999999999999999h",
            "9999999999999999999d",
            "1é",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
