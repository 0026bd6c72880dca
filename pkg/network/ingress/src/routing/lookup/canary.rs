//! Decides whether a request goes to a canary.

use crate::routing::request::Request;
use crate::routing::settings::Canary;

/// All headers are evaluated before all cookies, and cookies before weights, which add up.
pub(super) fn choose_canary<'c, T>(
    canaries: &'c [T],
    rules: impl Fn(&T) -> &Canary,
    request: &Request<'_>,
    dice: f64,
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

    let mut share = 0.0;
    weighted.into_iter().find(|canary| {
        let rules = rules(canary);
        share += f64::from(rules.weight) / f64::from(rules.weight_total.unwrap_or(100));
        dice < share
    })
}

impl Canary {
    fn by_header(&self, request: &Request<'_>) -> Option<bool> {
        let given = request.header(self.header.as_ref()?.as_str())?;
        if self.pattern_is_invalid && self.value.is_none() {
            return Some(false);
        }

        match (&self.value, &self.pattern) {
            (Some(value), _) if given == value => Some(true),
            (None, Some(pattern)) if pattern.is_match(given) => Some(true),
            (Some(_), _) | (_, Some(_)) => None,
            (None, None) => match given {
                "always" => Some(true),
                "never" => Some(false),
                _ => None,
            },
        }
    }
}
