//! Decides whether a request goes to a canary.

use crate::routing::request::Request;
use crate::routing::settings::Canary;

/// Selects a canary. Header rules take precedence over cookies, and cookies over weights, which are
/// cumulative.
pub(super) fn choose_canary<'c, T>(
    canaries: &'c [T],
    rules: impl Fn(&T) -> &Canary,
    request: &Request<'_>,
    random: f64,
) -> Option<&'c T> {
    let mut undecided = Vec::new();
    for canary in canaries {
        match rules(canary).by_header(request) {
            Some(true) => return Some(canary),
            Some(false) => {}
            None => undecided.push(canary),
        }
    }

    let mut weighted = Vec::new();
    for canary in undecided {
        match rules(canary)
            .cookie
            .as_ref()
            .and_then(|cookie| request.cookie(cookie))
        {
            Some("always") => return Some(canary),
            Some("never") => {}
            _ => weighted.push(canary),
        }
    }

    let mut cumulative_share = 0.0;
    for canary in weighted {
        let rules = rules(canary);
        cumulative_share += f64::from(rules.weight) / f64::from(rules.weight_total.unwrap_or(100));
        if random < cumulative_share {
            return Some(canary);
        }
    }

    None
}

impl Canary {
    /// Whether the request's header selects or excludes this canary. `None` if it does neither.
    fn by_header(&self, request: &Request<'_>) -> Option<bool> {
        let name = self.header.as_ref()?;
        let header_value = request.header(name.as_str())?;
        if self.pattern_is_invalid && self.value.is_none() {
            return Some(false);
        }

        match (&self.value, &self.pattern) {
            (Some(value), _) if header_value == value => Some(true),
            (None, Some(pattern)) if pattern.is_match(header_value) => Some(true),
            (Some(_), _) | (_, Some(_)) => None,
            (None, None) => match header_value {
                "always" => Some(true),
                "never" => Some(false),
                _ => None,
            },
        }
    }
}
