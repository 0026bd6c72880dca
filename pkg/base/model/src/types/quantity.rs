//! The canonical form of resource quantities such as `500m`, `1Gi` or `12e6` (k8s.io/apimachinery,
//! pkg/api/resource).

use std::collections::BTreeMap;
use std::fmt;

/// Up to this many digits, Go may keep a text unchanged (`maxInt64Factors`).
const SHORT_DIGITS: usize = 18;
/// Amounts are counted in billionths, 10⁻⁹, the smallest unit.
const NANO: i64 = 9;
const NANO_PER_UNIT: u128 = 1_000_000_000;
/// The cap for amounts.
const NANO_MAX: u128 = (i64::MAX as u128) * NANO_PER_UNIT;

/// The messages are those of kube-apiserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    /// The suffix is unknown, as in `1K`.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

/// The notation, which depends on the suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    /// `5M`; the exponent is of ten.
    Decimal(i64),
    /// `5e6`.
    Exponent(i64),
    /// `5Mi`; the exponent is of two.
    Binary(u32),
}

const DECIMAL: [(&str, i64); 10] = [
    ("n", -9),
    ("u", -6),
    ("m", -3),
    ("", 0),
    ("k", 3),
    ("M", 6),
    ("G", 9),
    ("T", 12),
    ("P", 15),
    ("E", 18),
];
const BINARY: [(&str, u32); 6] = [
    ("Ki", 10),
    ("Mi", 20),
    ("Gi", 30),
    ("Ti", 40),
    ("Pi", 50),
    ("Ei", 60),
];

/// The syntax of a quantity, whatever its magnitude.
pub struct QuantityParts<'a> {
    pub negative: bool,
    /// The digits before the point, without leading zeros.
    pub whole: &'a str,
    pub fraction: &'a str,
    format: Format,
}

impl<'a> QuantityParts<'a> {
    /// Parses a quantity. Missing digits count as 0, even in an empty text.
    pub fn parse(text: &'a str) -> Result<Self, QuantityError> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let (whole, rest) = split_digits(unsigned);
        let (fraction, suffix) = match rest.strip_prefix('.') {
            Some(rest) => split_digits(rest),
            None => ("", rest),
        };

        let after_letters = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
        let exponent = after_letters.strip_prefix(['+', '-']).unwrap_or(after_letters);
        if !exponent.bytes().all(|b| b.is_ascii_digit()) {
            return Err(QuantityError::Format);
        }

        Ok(Self {
            negative: text.starts_with('-'),
            whole: whole.trim_start_matches('0'),
            fraction,
            format: parse_suffix(suffix).ok_or(QuantityError::Suffix)?,
        })
    }

    /// The power of ten that the suffix denotes.
    pub fn decimal_exponent(&self) -> i64 {
        match self.format {
            Format::Decimal(exponent) | Format::Exponent(exponent) => exponent,
            Format::Binary(_) => 0,
        }
    }

    /// The power of two that the suffix denotes.
    pub fn binary_exponent(&self) -> u32 {
        match self.format {
            Format::Decimal(_) | Format::Exponent(_) => 0,
            Format::Binary(exponent) => exponent,
        }
    }
}

/// Converts `0.5` to `500m`, and `1024Mi` to `1Gi`. Rounds up to billionths.
pub fn canonical_quantity(text: &str) -> Result<String, QuantityError> {
    let text = text.trim();
    if text.is_empty() {
        return Err(QuantityError::Format);
    }

    let parts = QuantityParts::parse(text)?;
    if is_canonical(&parts) {
        return Ok(text.to_string());
    }

    let nano = to_nano(&parts);
    let sign = if parts.negative && nano > 0 { "-" } else { "" };
    Ok(format!("{sign}{}", format_nano(parts.format, nano)))
}

fn format_nano(format: Format, nano: u128) -> String {
    match format {
        _ if nano == 0 => "0".to_string(),
        Format::Binary(_) if nano >= 1024 * NANO_PER_UNIT && nano.is_multiple_of(NANO_PER_UNIT) => {
            format_binary(nano / NANO_PER_UNIT)
        }

        Format::Exponent(_) => {
            let (amount, exponent) = split_exponent(nano);
            match exponent {
                0 => amount.to_string(),
                _ => format!("{amount}e{exponent}"),
            }
        }

        Format::Decimal(_) | Format::Binary(_) => {
            let (mut amount, mut exponent) = split_exponent(nano);
            while exponent > 18 {
                amount *= 1000;
                exponent -= 3;
            }
            let suffix = DECIMAL.iter().find(|(_, known)| *known == exponent);
            format!("{amount}{}", suffix.map_or("", |(suffix, _)| suffix))
        }
    }
}

/// Amounts by ResourceQuota resource name, such as `pods` or `requests.cpu`.
pub type Usage = BTreeMap<String, Total>;

/// A sum of quantities.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Total {
    nano: u128,
    /// The notation is that of the first amount.
    is_binary: bool,
}

impl Total {
    pub fn count(count: usize) -> Self {
        Self {
            nano: (count as u128).saturating_mul(NANO_PER_UNIT),
            is_binary: false,
        }
    }

    /// Parses a quantity. Invalid and negative quantities count as 0.
    pub fn of(text: &str) -> Self {
        match QuantityParts::parse(text.trim()) {
            Ok(parts) if !parts.negative => Self {
                nano: to_nano(&parts),
                is_binary: matches!(parts.format, Format::Binary(_)),
            },
            _ => Self::default(),
        }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let is_binary = if self.nano == 0 {
            other.is_binary
        } else {
            self.is_binary
        };
        Self {
            nano: self.nano.saturating_add(other.nano),
            is_binary,
        }
    }

    /// Subtracts an amount. The result is never negative.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self {
            nano: self.nano.saturating_sub(other.nano),
            ..self
        }
    }

    #[must_use]
    pub fn max(self, other: Self) -> Self {
        if other.exceeds(self) { other } else { self }
    }

    /// The amount in thousandths, rounded up.
    pub fn millis(self) -> u128 {
        self.nano.div_ceil(NANO_PER_UNIT / 1000)
    }

    pub fn exceeds(self, limit: Self) -> bool {
        self.nano > limit.nano
    }
}

impl fmt::Display for Total {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = if self.is_binary {
            Format::Binary(0)
        } else {
            Format::Decimal(0)
        };
        f.write_str(&format_nano(format, self.nano))
    }
}

/// The amount in billionths, for comparisons. It saturates at Go's maximum.
pub fn nano_quantity(text: &str) -> Result<i128, QuantityError> {
    let parts = QuantityParts::parse(text.trim())?;
    let nano = i128::try_from(to_nano(&parts)).unwrap_or(i128::MAX);
    Ok(if parts.negative { -nano } else { nano })
}

/// Splits `text` after its leading digits.
fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()))
}

fn parse_suffix(suffix: &str) -> Option<Format> {
    if let Some((_, exponent)) = DECIMAL.iter().find(|(name, _)| *name == suffix) {
        return Some(Format::Decimal(*exponent));
    }
    if let Some((_, exponent)) = BINARY.iter().find(|(name, _)| *name == suffix) {
        return Some(Format::Binary(*exponent));
    }

    let exponent = suffix.strip_prefix(['e', 'E'])?;
    exponent
        .parse::<i32>()
        .ok()
        .map(|exponent| Format::Exponent(exponent.into()))
}

/// Whether Go considers a text canonical, which it decides by the last digits alone.
fn is_canonical(parts: &QuantityParts<'_>) -> bool {
    let QuantityParts { whole, fraction, .. } = parts;
    let whole = if whole.is_empty() { "0" } else { whole };
    let digits = whole.len() + fraction.len();

    match parts.format {
        Format::Binary(exponent) => {
            // Go's fast path allows 15 digits, minus the digits of the binary factor.
            let digits_max = 14_usize.saturating_sub(usize::try_from(exponent).unwrap_or_default() * 3 / 10);
            let is_irreducible = whole.parse::<u64>().is_ok_and(|value| value & 7 != 0);
            fraction.is_empty() && whole.len() <= digits_max && is_irreducible
        }
        Format::Decimal(exponent) | Format::Exponent(exponent) => {
            let scale = exponent - i64::try_from(fraction.len()).unwrap_or(i64::MAX);
            let mantissa = format!("{whole}{fraction}");
            digits <= SHORT_DIGITS
                && scale >= -NANO
                && scale % 3 == 0
                && !mantissa.ends_with("000")
                && !mantissa.starts_with('0')
        }
    }
}

/// The amount in billionths, rounded up.
fn to_nano(parts: &QuantityParts<'_>) -> u128 {
    let digits = format!("{}{}", parts.whole, parts.fraction);
    let digits = digits.trim_start_matches('0');
    if digits.is_empty() {
        return 0;
    }

    // Digits beyond 36 have no effect after rounding and capping.
    let significant = &digits[..digits.len().min(36)];
    let dropped = i64::try_from(digits.len() - significant.len()).unwrap_or(i64::MAX);
    let fraction = i64::try_from(parts.fraction.len()).unwrap_or(i64::MAX);
    let factor = 1_u128 << parts.binary_exponent();
    let scale = parts.decimal_exponent() + NANO + dropped - fraction;

    let Some(value) = significant
        .parse::<u128>()
        .ok()
        .and_then(|value| value.checked_mul(factor))
    else {
        return NANO_MAX;
    };

    let power = u32::try_from(scale.unsigned_abs())
        .ok()
        .and_then(|exponent| 10_u128.checked_pow(exponent));
    let nano = match (scale >= 0, power) {
        (true, Some(power)) => value.checked_mul(power).unwrap_or(NANO_MAX),
        (true, None) => NANO_MAX,
        (false, Some(power)) => value.div_ceil(power),
        (false, None) => 1,
    };

    nano.min(NANO_MAX)
}

/// Splits billionths into an amount and a power of 1000, as an exponent of ten.
fn split_exponent(nano: u128) -> (u128, i64) {
    let mut amount = nano;
    let mut exponent = -NANO;
    while amount.is_multiple_of(1000) {
        amount /= 1000;
        exponent += 3;
    }
    (amount, exponent)
}

fn format_binary(mut amount: u128) -> String {
    let mut suffix = "";
    for (next, _) in BINARY {
        if !amount.is_multiple_of(1024) {
            break;
        }
        amount /= 1024;
        suffix = next;
    }

    format!("{amount}{suffix}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn canonical_forms_are_those_of_kubernetes() {
        for (input, expected) in [
            ("1", "1"),
            ("0.5", "500m"),
            ("1.5", "1500m"),
            ("100m", "100m"),
            ("1000m", "1"),
            ("0", "0"),
            ("00", "0"),
            ("-0", "0"),
            ("0Gi", "0"),
            ("1024Mi", "1Gi"),
            ("1536Mi", "1536Mi"),
            ("1500Mi", "1500Mi"),
            ("0.5Gi", "512Mi"),
            ("1.5Gi", "1536Mi"),
            ("0.5Ki", "512"),
            ("1023Ki", "1023Ki"),
            ("1.1Ki", "1126400m"),
            ("24684092Ki", "24684092Ki"),
            ("1000", "1k"),
            ("1000000", "1M"),
            ("1e3", "1e3"),
            ("1E3", "1E3"),
            ("10e2", "1e3"),
            ("1.5e3", "1500"),
            ("12e6", "12e6"),
            ("0.0000000001", "1n"),
            ("1.0000000001", "1000000001n"),
            ("-1.5", "-1500m"),
            ("+1", "+1"),
            (" 1 ", "1"),
            ("1.", "1."),
            (".5", "500m"),
            ("1.500", "1.500"),
            ("99999999999999999999", "9223372036854775807"),
            ("9Ei", "9223372036854775807"),
            ("1e99", "1e99"),
            ("1e-99", "1e-9"),
        ] {
            assert_eq!(canonical_quantity(input).as_deref(), Ok(expected), "{input}");
        }
    }

    #[test]
    fn invalid_quantities_are_rejected() {
        for (input, expected) in [
            ("", QuantityError::Format),
            ("abc", QuantityError::Format),
            ("1 Gi", QuantityError::Format),
            ("1KiB", QuantityError::Format),
            ("1,5", QuantityError::Format),
            ("true", QuantityError::Format),
            ("1K", QuantityError::Suffix),
            ("1mm", QuantityError::Suffix),
            ("1e", QuantityError::Suffix),
            ("1e99999999999", QuantityError::Suffix),
        ] {
            assert_eq!(canonical_quantity(input), Err(expected), "{input}");
        }
    }

    const ANY_QUANTITY: &str = "[+-]?[0-9]{0,40}[.]?[0-9]{0,40}([numkMGTPE]|[KMGTPE]i|[eE][+-]?[0-9]{1,12})?";

    proptest! {
        #[test]
        fn canonical_forms_are_stable(text in ANY_QUANTITY) {
            if let Ok(canonical) = canonical_quantity(&text) {
                prop_assert_eq!(canonical_quantity(&canonical), Ok(canonical.clone()));
            }
        }
    }
}
