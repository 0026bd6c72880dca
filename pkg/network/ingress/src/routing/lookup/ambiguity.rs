//! Rejects paths that match one rule here, but that a backend may take for the path of a restricted rule.

use http::StatusCode;

use super::{Answer, Reason};
use crate::routing::path::interpretations;
use crate::routing::request::Request;
use crate::routing::table::routes::Action;
use crate::routing::table::{Route, Table};

impl Table {
    /// Returns 400 if another interpretation of the path has a restriction that `matched` may lack.
    pub(super) fn check_interpretations(&self, request: &Request<'_>, matched: &Route) -> Result<(), Answer> {
        for path in interpretations(request.path()) {
            if let Ok(other) = self.find_path(request, path)
                && other.route.is_restricted()
                && !matched.has_restrictions_of(other.route)
            {
                let reason = format!("backends may take the path for the restricted {:?}", other.path);
                return Err(Answer::new(StatusCode::BAD_REQUEST, Reason::Closed(reason)));
            }
        }

        Ok(())
    }
}

impl Route {
    /// A route that is closed counts, because its restriction may be what is invalid.
    fn is_restricted(&self) -> bool {
        let action = self.gateway.as_ref().map(|entry| &entry.action);
        !self.is_open()
            || self.client_auth.is_some()
            || self.closed.is_some()
            || self.guards.as_ref().is_some_and(|guards| !guards.path.is_empty())
            || matches!(action, Some(Action::Fail(_)))
    }

    fn has_restrictions_of(&self, other: &Self) -> bool {
        match (&self.gateway, &other.gateway) {
            // Annotations apply to all paths of an Ingress.
            (None, None) => self.ingress == other.ingress && self.needs_no_auth == other.needs_no_auth,
            (Some(_), Some(entry)) => {
                let is_closed = matches!(entry.action, Action::Fail(_));
                let is_same_rule = std::ptr::eq(self, other);
                is_same_rule
                    || (!is_closed
                        && self.access == other.access
                        && self.client_auth.is_some() == other.client_auth.is_some())
            }
            _ => false,
        }
    }
}

pub(super) fn dot_segment_response() -> Answer {
    let reason = Reason::ExternalAuth("the path has a dot segment".to_string());
    Answer::new(StatusCode::BAD_REQUEST, reason)
}
