//! Durations in Go's notation, in queries, in the configuration and on the command line.

use std::str::FromStr;
use std::time::Duration;

/// May be negative.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GoDuration {
    negative: bool,
    length: Duration,
}

/// Prints like the errors of Go's `time.ParseDuration`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GoDurationError {
    #[error("time: invalid duration {0:?}")]
    Invalid(String),
    #[error("time: missing unit in duration {0:?}")]
    MissingUnit(String),
    /// The unit and the whole text.
    #[error("time: unknown unit {0:?} in duration {1:?}")]
    UnknownUnit(String, String),
}

impl GoDuration {
    /// `None` for negative durations.
    pub fn positive(self) -> Option<Duration> {
        if self.negative && !self.length.is_zero() {
            return None;
        }
        Some(self.length)
    }

    /// Parses Go's notation and days, as in `30d`, which Go lacks.
    pub fn with_days(text: &str) -> Result<Self, GoDurationError> {
        parse(text, Units::WithDays)
    }
}

impl FromStr for GoDuration {
    type Err = GoDurationError;

    fn from_str(text: &str) -> Result<Self, GoDurationError> {
        parse(text, Units::Go)
    }
}

#[derive(Clone, Copy)]
enum Units {
    Go,
    WithDays,
}

fn parse(text: &str, units: Units) -> Result<GoDuration, GoDurationError> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    match rest {
        "" => return Err(GoDurationError::Invalid(text.to_string())),
        "0" => rest = "0s",
        _ => {}
    }

    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c)).unwrap_or(rest.len()));
        let number: f64 = number
            .parse()
            .map_err(|_| GoDurationError::Invalid(text.to_string()))?;

        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let unit_seconds = match unit {
            "ns" => 1e-9,
            "us" | "µs" | "μs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            "d" if matches!(units, Units::WithDays) => 86_400.0,
            "" => return Err(GoDurationError::MissingUnit(text.to_string())),
            _ => return Err(GoDurationError::UnknownUnit(unit.to_string(), text.to_string())),
        };

        seconds += number * unit_seconds;
        rest = after;
    }

    let length =
        Duration::try_from_secs_f64(seconds).map_err(|_| GoDurationError::Invalid(text.to_string()))?;
    Ok(GoDuration { negative, length })
}

fn is_number(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_positive(text: &str) -> Result<Option<Duration>, GoDurationError> {
        text.parse::<GoDuration>().map(GoDuration::positive)
    }

    #[test]
    fn durations_parse_as_in_go() {
        for (text, seconds) in [
            ("0", 0.0),
            ("-0", 0.0),
            ("-0s", 0.0),
            ("1m0s", 60.0),
            ("1h2m3.5s", 3723.5),
            ("+.5s", 0.5),
            ("250ms", 0.25),
            ("1h1.5m", 3690.0),
        ] {
            assert_eq!(
                parse_positive(text),
                Ok(Some(Duration::from_secs_f64(seconds))),
                "{text}"
            );
        }

        assert_eq!(parse_positive("-5s"), Ok(None));

        let month = GoDuration::with_days("30d").unwrap();
        assert_eq!(month.positive(), Some(Duration::from_secs(2_592_000)));

        for (text, message) in [
            ("", "time: invalid duration \"\""),
            ("abc", "time: invalid duration \"abc\""),
            ("-", "time: invalid duration \"-\""),
            ("--5s", "time: invalid duration \"--5s\""),
            (".s", "time: invalid duration \".s\""),
            ("1.2.3s", "time: invalid duration \"1.2.3s\""),
            ("34", "time: missing unit in duration \"34\""),
            ("1x", "time: unknown unit \"x\" in duration \"1x\""),
            (
                "99999999999999999999999h",
                "time: invalid duration \"99999999999999999999999h\"",
            ),
        ] {
            assert_eq!(parse_positive(text).unwrap_err().to_string(), message);
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_panics(text in "[-+.0-9a-zµ]{0,12}", other in ".{0,12}") {
            _ = parse_positive(&text);
            _ = parse_positive(&other);
        }
    }
}
