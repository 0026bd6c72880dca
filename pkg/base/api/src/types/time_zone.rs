//! Time zones by IANA name.
//!
//! The host's database takes precedence, because the host's updates keep it current. Minimal hosts and images
//! have none, so the binary contains a compressed copy, which `build.rs` writes.

use std::io::{BufRead as _, BufReader, Read as _};

use flate2::read::GzDecoder;
use jiff::tz::TimeZone;

/// For each zone: a line with the length of its TZif data and all its names, then that data.
const BUNDLED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/time_zones.gz"));

/// Finds a zone such as `Europe/Berlin`. Names are case-sensitive, as in Kubernetes.
pub fn time_zone(name: &str) -> Option<TimeZone> {
    TimeZone::get(name)
        .ok()
        .filter(|zone| zone.iana_name() == Some(name))
        .or_else(|| find_bundled(name))
}

fn find_bundled(name: &str) -> Option<TimeZone> {
    let mut zones = BufReader::new(GzDecoder::new(BUNDLED));
    let mut line = String::new();
    let mut data = Vec::new();

    loop {
        line.clear();
        zones.read_line(&mut line).ok()?;
        let mut words = line.split_whitespace();
        let length: usize = words.next()?.parse().ok()?;

        data.resize(length, 0);
        zones.read_exact(&mut data).ok()?;

        if words.any(|known| known == name) {
            return TimeZone::tzif(name, &data).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offset_hours(name: &str, time: &str) -> Option<i32> {
        let zone = find_bundled(name)?;
        Some(zone.to_offset(time.parse().unwrap()).seconds() / 3600)
    }

    #[test]
    fn zones_are_known_without_the_database_of_the_host() {
        let winter = "2040-01-01T00:00:00Z";
        let summer = "2040-07-01T00:00:00Z";

        assert_eq!(offset_hours("Europe/Berlin", winter), Some(1));
        assert_eq!(offset_hours("Europe/Berlin", summer), Some(2));
        assert_eq!(offset_hours("US/Eastern", summer), Some(-4));

        for name in ["UTC", "Etc/UTC", "Zulu"] {
            assert_eq!(offset_hours(name, summer), Some(0), "{name}");
        }

        for name in ["", "europe/berlin", "Europe", "Mars/Olympus", "../UTC"] {
            assert_eq!(time_zone(name), None, "{name}");
        }
    }
}
