//! Pod counts that users specify as an integer or a percentage.

use serde::Deserialize;

use super::pod::PodView;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub(crate) enum IntOrPercent {
    Int(i32),
    Percent(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rounding {
    Up,
    Down,
}

/// `maxSurge` and `maxUnavailable` of a rolling update, resolved to numbers of pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RolloutLimits {
    pub(crate) max_surge: i32,
    pub(crate) max_unavailable: i32,
}

impl IntOrPercent {
    /// Resolves the count against `total`, to at least 0, like `GetScaledValueFromIntOrPercent` of
    /// apimachinery.
    pub(crate) fn of(&self, total: i32, round: Rounding) -> i32 {
        let number = match self {
            Self::Int(number) => i64::from(*number),
            Self::Percent(text) => {
                let percent: i64 = text.trim_end_matches('%').parse().unwrap_or_default();
                let product = percent.saturating_mul(i64::from(total));
                match round {
                    Rounding::Up => product.saturating_add(99).div_euclid(100),
                    Rounding::Down => product.div_euclid(100),
                }
            }
        };
        i32::try_from(number.max(0)).unwrap_or(i32::MAX)
    }
}

/// Converts a length to the API's `int32`, saturating.
pub(crate) fn from_len(len: usize) -> i32 {
    i32::try_from(len).unwrap_or(i32::MAX)
}

/// The number of pods for which `is_counted` holds.
pub(crate) fn of_pods(pods: &[&PodView], is_counted: &dyn Fn(&PodView) -> bool) -> i32 {
    from_len(pods.iter().filter(|pod| is_counted(pod)).count())
}

/// A saturating sum. Users and nodes can write any number into a spec or a status.
pub(crate) fn sum(counts: impl IntoIterator<Item = i32>) -> i32 {
    saturate(counts.into_iter().map(i64::from).sum())
}

pub(crate) fn saturate(count: i64) -> i32 {
    i32::try_from(count).unwrap_or(if count < 0 { i32::MIN } else { i32::MAX })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_round_as_asked() {
        let quarter = IntOrPercent::Percent("25%".to_string());
        assert_eq!(quarter.of(10, Rounding::Up), 3);
        assert_eq!(quarter.of(10, Rounding::Down), 2);
        assert_eq!(quarter.of(0, Rounding::Up), 0);
        assert_eq!(quarter.of(4, Rounding::Up), 1);

        assert_eq!(IntOrPercent::Int(5).of(2, Rounding::Up), 5);

        let huge = IntOrPercent::Percent(format!("{}%", i64::MAX));
        assert_eq!(huge.of(10, Rounding::Up), i32::MAX);
    }
}
