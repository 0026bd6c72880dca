//! Durations in kubectl's notation.

use jiff::Timestamp;

/// Formats a duration as `35s`, `4m10s`, `3h`, `2d5h`, `400d` or `3y40d`. Longer durations have less
/// precision (k8s.io/apimachinery, pkg/util/duration).
pub fn human_duration(seconds: i64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = hours / 24;

    if seconds < -1 {
        "<invalid>".to_string()
    } else if seconds < 0 {
        // Tolerate one second of clock skew.
        "0s".to_string()
    } else if seconds < 120 {
        format!("{seconds}s")
    } else if minutes < 10 {
        format_two_units(minutes, "m", seconds % 60, "s")
    } else if minutes < 180 {
        format!("{minutes}m")
    } else if hours < 8 {
        format_two_units(hours, "h", minutes % 60, "m")
    } else if hours < 48 {
        format!("{hours}h")
    } else if hours < 24 * 8 {
        format_two_units(days, "d", hours % 24, "h")
    } else if days < 365 * 2 {
        format!("{days}d")
    } else if days < 365 * 8 {
        format_two_units(days / 365, "y", days % 365, "d")
    } else {
        format!("{}y", days / 365)
    }
}

fn format_two_units(major: i64, major_unit: &str, minor: i64, minor_unit: &str) -> String {
    match minor {
        0 => format!("{major}{major_unit}"),
        _ => format!("{major}{major_unit}{minor}{minor_unit}"),
    }
}

/// The time from an RFC 3339 timestamp to `now`, in seconds since the epoch. `<unknown>` without a timestamp.
pub fn age_since(timestamp: &str, now: i64) -> String {
    match timestamp.parse::<Timestamp>() {
        Ok(time) => human_duration(now.saturating_sub(time.as_second())),
        Err(_) => "<unknown>".to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_print_like_in_kubectl() {
        let minute = 60;
        let hour = 3600;
        let day = 86_400;

        for (seconds, text) in [
            (-5, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (119, "119s"),
            (2 * minute, "2m"),
            (4 * minute + 10, "4m10s"),
            (10 * minute + 5, "10m"),
            (179 * minute, "179m"),
            (3 * hour, "3h"),
            (3 * hour + 20 * minute, "3h20m"),
            (9 * hour + minute, "9h"),
            (47 * hour, "47h"),
            (2 * day + 5 * hour, "2d5h"),
            (8 * day, "8d"),
            (400 * day, "400d"),
            (3 * 365 * day + 40 * day, "3y40d"),
            (9 * 365 * day, "9y"),
        ] {
            assert_eq!(human_duration(seconds), text);
        }

        assert_eq!(age_since("1970-01-01T00:01:00Z", 100), "40s");
        assert_eq!(age_since("1970-01-01T00:01:00.500000Z", 100), "40s");
        assert_eq!(age_since("", 100), "<unknown>");
    }
}
