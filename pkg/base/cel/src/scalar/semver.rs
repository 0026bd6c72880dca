//! Semantic versions.

use std::cmp::Ordering;

use super::error::ScalarError;
use super::text::quote;
use super::time::is_digits;

#[derive(Clone, Debug)]
pub struct Semver {
    /// Major, minor and patch.
    pub(crate) numbers: [u64; 3],
    /// Empty for a release.
    prerelease: String,
}

/// A dot-separated part of a prerelease. Numeric identifiers precede the others.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Identifier<'a> {
    Numeric(u64),
    Alphanumeric(&'a str),
}

impl Semver {
    pub(crate) fn parse(text: &str) -> Result<Self, ScalarError> {
        if text.is_empty() {
            return Err("Version string empty".into());
        }

        let [major, minor, rest] = text.splitn(3, '.').collect::<Vec<_>>()[..] else {
            return Err("No Major.Minor.Patch elements found".into());
        };
        let (rest, build) = split_suffix(rest, '+');
        let (patch, prerelease) = split_suffix(rest, '-');

        let numbers = [
            parse_number(major, "Major")?,
            parse_number(minor, "Minor")?,
            parse_number(patch, "Patch")?,
        ];

        if let Some(prerelease) = prerelease {
            check_prerelease(prerelease)?;
        }
        if let Some(build) = build {
            check_build(build)?;
        }

        Ok(Self {
            numbers,
            prerelease: prerelease.unwrap_or_default().to_owned(),
        })
    }

    /// Also accepts a leading `v`, leading zeros, and a missing minor or patch number.
    pub(crate) fn parse_normalized(text: &str) -> Result<Self, ScalarError> {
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
        // A release follows its prereleases.
        self.numbers
            .cmp(&other.numbers)
            .then_with(|| self.prerelease.is_empty().cmp(&other.prerelease.is_empty()))
            .then_with(|| self.identifiers().cmp(other.identifiers()))
    }

    fn identifiers(&self) -> impl Iterator<Item = Identifier<'_>> {
        self.prerelease.split('.').map(|part| match part.parse() {
            Ok(number) => Identifier::Numeric(number),
            Err(_) => Identifier::Alphanumeric(part),
        })
    }
}

fn split_suffix(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((rest, suffix)) => (rest, Some(suffix)),
        None => (text, None),
    }
}

fn check_prerelease(prerelease: &str) -> Result<(), ScalarError> {
    for part in prerelease.split('.') {
        if part.is_empty() {
            return Err("Prerelease is empty".into());
        }
        if !is_identifier(part) {
            return Err(format!("Invalid character(s) found in prerelease {}", quote(part)).into());
        }

        if is_digits(part) {
            if part.len() > 1 && part.starts_with('0') {
                let part = quote(part);
                return Err(
                    format!("Numeric PreRelease version must not contain leading zeroes {part}").into(),
                );
            }
            parse_number(part, "Prerelease")?;
        }
    }

    Ok(())
}

fn check_build(build: &str) -> Result<(), ScalarError> {
    for part in build.split('.') {
        if part.is_empty() {
            return Err("Build meta data is empty".into());
        }
        if !is_identifier(part) {
            return Err(format!("Invalid character(s) found in build meta data {}", quote(part)).into());
        }
    }

    Ok(())
}

fn is_identifier(part: &str) -> bool {
    part.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

fn parse_number(text: &str, name: &str) -> Result<u64, ScalarError> {
    if !text.is_empty() && !is_digits(text) {
        let name = name.to_ascii_lowercase();
        return Err(format!("Invalid character(s) found in {name} number {}", quote(text)).into());
    }
    if text.len() > 1 && text.starts_with('0') {
        return Err(format!("{name} number must not contain leading zeroes {}", quote(text)).into());
    }

    let problem = if text.is_empty() {
        "invalid syntax"
    } else {
        "value out of range"
    };
    text.parse()
        .map_err(|_| format!("strconv.ParseUint: parsing {}: {problem}", quote(text)).into())
}
