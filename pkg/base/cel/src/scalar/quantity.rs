//! Resource quantities of any magnitude.

use std::cmp::Ordering;

use svcnet_model::types::{QuantityError, QuantityParts};

use super::error::ScalarError;

/// Kubernetes has no limit, and spends minutes on `1e2000000000`.
const DIGITS_MAX: usize = 1000;
/// The decimal places that a quantity has.
const DECIMAL_PLACES: usize = 9;

#[derive(Clone, Debug)]
pub struct Quantity {
    is_negative: bool,
    /// The magnitude in billionths, least significant digit first, without leading zeros.
    digits: Vec<u8>,
    /// Kubernetes holds the value as an integer times this power of ten, which decides the rounding of
    /// `asApproximateFloat`.
    scale: i32,
    /// Whether Kubernetes holds that integer in 64 bits. `isInteger` depends on that.
    is_compact: bool,
}

impl Quantity {
    pub(crate) fn from_integer(value: i64) -> Self {
        let mut quantity = Self::new(value < 0, &value.unsigned_abs().to_string(), Some(0));
        quantity.shift(DECIMAL_PLACES as i64);
        quantity
    }

    pub(crate) fn parse(text: &str) -> Result<Self, ScalarError> {
        if text.is_empty() {
            return Err(QuantityError::Format.to_string().into());
        }

        let parts = QuantityParts::parse(text).map_err(|error| error.to_string())?;
        let QuantityParts { whole, fraction, .. } = parts;
        let decimal_exponent = parts.decimal_exponent();
        let kibi_exponent = parts.binary_exponent() as usize / 10;

        let length = whole.len().max(1) + fraction.len();
        if length.saturating_add(decimal_exponent.max(0) as usize) > DIGITS_MAX {
            return Err("quantity has too many digits".into());
        }

        let scale = decimal_exponent - fraction.len() as i64;
        let is_compact = match kibi_exponent {
            0 => length <= 18 && scale >= -(DECIMAL_PLACES as i64),
            _ => fraction.is_empty() && length + 3 * kibi_exponent <= 14,
        };

        let compact_scale = is_compact.then_some(scale as i32);

        let mut quantity = Self::new(parts.negative, &format!("{whole}{fraction}"), compact_scale);
        for _ in 0..kibi_exponent * 10 {
            quantity.digits = add(&quantity.digits, &quantity.digits, 1);
        }
        quantity.shift(scale + DECIMAL_PLACES as i64);

        // Kubernetes rounds every value to billionths, except zero.
        if quantity.digits.is_empty() {
            quantity.scale = scale.max(-(DECIMAL_PLACES as i64)) as i32;
        }

        let binary_max = Self::from_integer(i64::MAX).digits;
        if kibi_exponent > 0 && compare(&quantity.digits, &binary_max).is_gt() {
            quantity.digits = binary_max;
            quantity.scale = 0;
        }

        Ok(quantity)
    }

    fn new(is_negative: bool, decimal: &str, compact_scale: Option<i32>) -> Self {
        let digits = decimal
            .trim_start_matches('0')
            .bytes()
            .rev()
            .map(|digit| digit - b'0')
            .collect();
        Self {
            is_negative,
            digits,
            scale: compact_scale.unwrap_or(-(DECIMAL_PLACES as i32)),
            is_compact: compact_scale.is_some(),
        }
    }

    /// Multiplies by a power of ten, rounding away from zero.
    fn shift(&mut self, places: i64) {
        if places < 0 {
            let dropped = (places.unsigned_abs() as usize).min(self.digits.len());
            let kept = self.digits.split_off(dropped);
            let is_inexact = self.digits.iter().any(|digit| *digit != 0);
            self.digits = add(&kept, if is_inexact { &[1] } else { &[0] }, 1);
        } else if !self.digits.is_empty() {
            self.digits = [&vec![0; places as usize][..], &self.digits].concat();
        }
    }

    pub(crate) fn digits(&self) -> usize {
        self.digits.len()
    }

    pub(crate) fn sign(&self) -> i64 {
        if self.digits.is_empty() {
            0
        } else if self.is_negative {
            -1
        } else {
            1
        }
    }

    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        match self.sign().cmp(&other.sign()) {
            Ordering::Equal if self.is_negative => compare(&other.digits, &self.digits),
            Ordering::Equal => compare(&self.digits, &other.digits),
            unequal => unequal,
        }
    }

    pub(crate) fn plus(&self, other: &Self, negate_other: bool) -> Self {
        let other_is_negative = other.is_negative != negate_other;
        let direction = if self.is_negative == other_is_negative {
            1
        } else {
            -1
        };

        let (is_negative, digits) = match compare(&self.digits, &other.digits) {
            Ordering::Less => (other_is_negative, add(&other.digits, &self.digits, direction)),
            _ => (self.is_negative, add(&self.digits, &other.digits, direction)),
        };

        let are_compact = self.is_compact && other.is_compact;
        let scale = match (self.sign(), other.sign()) {
            (_, 0) if are_compact => self.scale,
            (0, _) if are_compact => other.scale,
            _ => self.scale.min(other.scale),
        };

        let mut sum = Self {
            is_negative,
            digits,
            scale,
            is_compact: false,
        };
        sum.is_compact = are_compact
            && [self, other, &sum]
                .iter()
                .all(|quantity| quantity.mantissa(scale).parse::<i64>().is_ok());
        sum
    }

    pub(crate) fn as_integer(&self) -> Option<i64> {
        if !self.is_compact || self.scale < 0 {
            return None;
        }
        self.mantissa(0).parse().ok()
    }

    pub(crate) fn as_float(&self) -> f64 {
        // Kubernetes multiplies in floating point, so that 0.3 becomes 0.30000000000000004.
        let scale = self.scale;
        let mantissa: f64 = self.mantissa(scale).parse().unwrap_or(f64::NAN);
        // Go's `math.Pow10` multiplies the entries of two tables.
        let power: f64 = [scale - scale % 32, scale % 32]
            .iter()
            .map(|exponent| format!("1e{exponent}").parse().unwrap_or(f64::NAN))
            .product();
        mantissa * power
    }

    /// The signed digits of the value divided by ten to the power of `scale`, without a fraction.
    fn mantissa(&self, scale: i32) -> String {
        let dropped = (scale + DECIMAL_PLACES as i32) as usize;
        let mut text = String::from(if self.sign() < 0 { "-0" } else { "0" });
        for digit in self.digits.iter().skip(dropped).rev() {
            text.push(char::from(b'0' + digit));
        }

        text
    }
}

fn compare(left: &[u8], right: &[u8]) -> Ordering {
    left.len()
        .cmp(&right.len())
        .then_with(|| left.iter().rev().cmp(right.iter().rev()))
}

/// `left + direction * right`, which must not be negative.
fn add(left: &[u8], right: &[u8], direction: i8) -> Vec<u8> {
    let mut sum = Vec::new();
    let mut carry = 0;
    for index in 0..=left.len().max(right.len()) {
        let left_digit = left.get(index).copied().unwrap_or(0) as i8;
        let right_digit = right.get(index).copied().unwrap_or(0) as i8;
        let column = left_digit + direction * right_digit + carry;
        sum.push(column.rem_euclid(10) as u8);
        carry = column.div_euclid(10);
    }

    while sum.last() == Some(&0) {
        sum.pop();
    }

    sum
}
