//! Hosts of Ingresses, which routes in other namespaces must not take over.

use std::collections::HashMap;

use jiff::Timestamp;
use svcnet_api::types::ObjectKey;

use super::attach::Attempt;
use crate::view::View;

/// The Ingresses of each host.
pub(super) struct Claims<'v>(HashMap<&'v str, Vec<Holder<'v>>>);

/// An Ingress and its creation time.
type Holder<'v> = (Option<Timestamp>, &'v ObjectKey);

impl<'v> Claims<'v> {
    pub(super) fn of(view: &'v View) -> Self {
        let mut claims: HashMap<_, Vec<_>> = HashMap::new();
        let served = view
            .ingresses
            .iter()
            .filter(|(_, ingress)| view.serves(&ingress.class));
        for (key, ingress) in served {
            for rule in ingress.rules.iter().filter(|rule| !rule.host.is_empty()) {
                let holders = claims.entry(rule.host.as_str()).or_default();
                holders.push((ingress.created, key));
            }
        }
        Self(claims)
    }

    /// Returns an older Ingress in another namespace that uses the host.
    pub(super) fn holder(&self, host: &str, attempt: &Attempt<'_>) -> Option<&'v ObjectKey> {
        let mut holders = self.0.get(host)?.iter();
        let found = holders.find(|(created, key)| {
            key.namespace != attempt.key.namespace && *created < attempt.route.created
        });
        found.map(|(_, key)| *key)
    }
}
