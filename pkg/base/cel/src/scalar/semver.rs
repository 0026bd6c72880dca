//! Semantic versions.

use std::cmp::Ordering;

use super::text::quote;
use super::time::is_digits;

#[derive(Clone, Debug)]
pub struct Semver {
    /// Major, minor and patch.
    pub(crate) numbers: [u64; 3],
    /// Empty for a release.
    prerelease: String,
}

impl Semver {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Err("Version string empty".into());
        }
        let [major, minor, rest] = text.splitn(3, '.').collect::<Vec<_>>()[..] else {
            return Err("No Major.Minor.Patch elements found".into());
        };
        let (rest, build) = rest
            .split_once('+')
            .map_or((rest, None), |(rest, build)| (rest, Some(build)));
        let (patch, prerelease) = rest
            .split_once('-')
            .map_or((rest, None), |(patch, pre)| (patch, Some(pre)));
        let numbers = [
            number(major, "Major")?,
            number(minor, "Minor")?,
            number(patch, "Patch")?,
        ];

        let is_identifier = |part: &str| {
            part.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        for part in prerelease.iter().flat_map(|parts| parts.split('.')) {
            if part.is_empty() {
                return Err("Prerelease is empty".into());
            } else if is_digits(part) && part.len() > 1 && part.starts_with('0') {
                return Err(format!(
                    "Numeric PreRelease version must not contain leading zeroes {}",
                    quote(part)
                ));
            } else if is_digits(part) {
                number(part, "Prerelease")?;
            } else if !is_identifier(part) {
                return Err(format!(
                    "Invalid character(s) found in prerelease {}",
                    quote(part)
                ));
            }
        }
        for part in build.iter().flat_map(|parts| parts.split('.')) {
            if part.is_empty() {
                return Err("Build meta data is empty".into());
            } else if !is_identifier(part) {
                return Err(format!(
                    "Invalid character(s) found in build meta data {}",
                    quote(part)
                ));
            }
        }
        Ok(Self {
            numbers,
            prerelease: prerelease.unwrap_or_default().to_owned(),
        })
    }

    /// Also accepts a leading `v`, leading zeros, and a missing minor or patch number.
    pub(crate) fn parse_normalized(text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        for part in text.strip_prefix('v').unwrap_or(text).splitn(3, '.') {
            let trimmed = part.trim_start_matches('0');
            parts.push(match part.len() {
                0 | 1 => part.to_owned(),
                _ if trimmed.starts_with(|c: char| c.is_ascii_digit()) => trimmed.to_owned(),
                _ => format!("0{trimmed}"),
            });
        }

        if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
            return Err("short version cannot contain PreRelease/Build meta data".into());
        }
        parts.resize(3, "0".into());
        Self::parse(&parts.join("."))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.prerelease.len()
    }

    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        // Numeric identifiers (`Ok`) precede the others.
        fn identifiers(version: &Semver) -> impl Iterator<Item = Result<u64, &str>> {
            version
                .prerelease
                .split('.')
                .map(|part| part.parse().map_err(|_| part))
        }
        let release = |version: &Self| (version.numbers, version.prerelease.is_empty());
        release(self)
            .cmp(&release(other))
            .then_with(|| identifiers(self).cmp(identifiers(other)))
    }
}

fn number(text: &str, name: &str) -> Result<u64, String> {
    let quoted = || quote(text);
    if !text.is_empty() && !is_digits(text) {
        return Err(format!(
            "Invalid character(s) found in {} number {}",
            name.to_ascii_lowercase(),
            quoted()
        ));
    }
    if text.len() > 1 && text.starts_with('0') {
        return Err(format!(
            "{name} number must not contain leading zeroes {}",
            quoted()
        ));
    }
    let problem = if text.is_empty() {
        "invalid syntax"
    } else {
        "value out of range"
    };
    text.parse()
        .map_err(|_| format!("strconv.ParseUint: parsing {}: {problem}", quoted()))
}
