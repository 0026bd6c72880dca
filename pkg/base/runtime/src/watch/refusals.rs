//! The kinds that this user may not watch, for `svcnet status`: roles continue with the last known objects,
//! so nothing else shows that these are outdated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use svcnet_sync::Mutex;

use crate::Health;
use crate::watch::failures::Report;

/// The component in `/status`.
pub const COMPONENT: &str = "watches";

/// Why each kind is refused, by its plural.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused(pub BTreeMap<String, String>);

#[derive(Debug, Default)]
pub(crate) struct ForbiddenWatches {
    health: Option<Health>,
    refused: Mutex<Refused>,
}

impl ForbiddenWatches {
    pub(crate) fn new(health: Health) -> Self {
        Self {
            health: Some(health),
            refused: Mutex::default(),
        }
    }

    pub(crate) fn record(&self, report: &Report) {
        let mut refused = self.refused.lock();
        match report {
            Report::Forbidden(kind, _) => {
                refused.0.insert(kind.plural.clone(), report.to_string());
            }
            Report::Watched(kind) => {
                let was_refused = refused.0.remove(&kind.plural).is_some();
                if !was_refused {
                    return;
                }
            }
            _ => return,
        }

        if let Some(health) = &self.health {
            let component = health.component(COMPONENT);
            component.set_facts(&*refused);
            component.ready();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reported;
    use crate::watch::failures::WatchedKind;

    fn refused_kinds(health: &Health) -> BTreeMap<String, String> {
        let Refused(kinds) = reported(&health.components(), COMPONENT).unwrap();
        kinds
    }

    #[test]
    fn refused_kinds_are_reported_until_they_can_be_watched() {
        let health = Health::default();
        let refusals = ForbiddenWatches::new(health.clone());
        let kind = WatchedKind {
            plural: "endpointslices".to_string(),
            absence: None,
        };

        refusals.record(&Report::Recovered);
        assert!(health.components().is_empty());

        refusals.record(&Report::Forbidden(kind.clone(), "no rights".to_string()));
        let kinds = refused_kinds(&health);
        assert!(kinds["endpointslices"].starts_with("this user may not watch endpointslices: no rights"));
        let (is_ready, _) = health.report();
        assert!(is_ready);

        refusals.record(&Report::Watched(kind));
        assert!(refused_kinds(&health).is_empty());
    }
}
