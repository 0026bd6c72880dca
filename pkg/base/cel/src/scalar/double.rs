//! Floating-point numbers in the notations of Go's `strconv.ParseFloat`.

/// Returns `None` for a syntax error, and for a finite number that is too large.
pub(crate) fn parse_double(text: &str) -> Option<f64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    let magnitude = match unsigned.as_str() {
        "nan" if unsigned.len() == text.len() => return Some(f64::NAN),
        "inf" | "infinity" => f64::INFINITY,
        _ => parse_finite(&unsigned)?,
    };

    Some(if text.starts_with('-') {
        -magnitude
    } else {
        magnitude
    })
}

fn parse_finite(text: &str) -> Option<f64> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || first == '.') {
        return None;
    }

    let value = match text.strip_prefix("0x") {
        Some(digits) => {
            // An underscore may follow the prefix.
            let digits = digits.strip_prefix('_').unwrap_or(digits);
            let digits = strip_underscores(digits, 16)?;
            parse_hexadecimal(&digits)?
        }
        None => strip_underscores(text, 10)?.parse().ok()?,
    };

    if value.is_finite() { Some(value) } else { None }
}

/// Each underscore must separate two digits.
fn strip_underscores(text: &str, radix: u32) -> Option<String> {
    for (position, _) in text.match_indices('_') {
        let before = text[..position].chars().next_back()?;
        let after = text[position + 1..].chars().next()?;
        if !before.is_digit(radix) || !after.is_digit(radix) {
            return None;
        }
    }

    Some(text.replace('_', ""))
}

/// As in `1.8p-2`. The exponent is required, and is a power of two.
fn parse_hexadecimal(text: &str) -> Option<f64> {
    let (digits, exponent) = text.split_once('p')?;
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    let exponent: i32 = exponent.parse().ok()?;
    let mut exponent = i64::from(exponent) - 4 * fraction.len() as i64;
    let mut mantissa: u64 = 0;
    for digit in whole.chars().chain(fraction.chars()) {
        let digit = u64::from(digit.to_digit(16)?);
        if mantissa >> 60 == 0 {
            mantissa = (mantissa << 4) | digit;
        } else {
            // Further digits only decide how a tie is rounded.
            if digit != 0 {
                mantissa |= 1;
            }
            exponent += 4;
        }
    }

    // Two steps, because the power of two can be out of range although the product is not.
    let exponent = exponent.clamp(-2000, 2000) as i32;
    Some(mantissa as f64 * 2_f64.powi(exponent / 2) * 2_f64.powi(exponent - exponent / 2))
}
