//! Decides how a route of the Gateway API handles a request.

use http::{HeaderMap, StatusCode};

use super::{Answer, Reason, SelectedBackend};
use crate::routing::gateway::backend_ref::HeaderChanges;
use crate::routing::gateway::cors::is_preflight;
use crate::routing::request::Request;
use crate::routing::table::routes::{Action, Entry, pick};

impl Entry {
    /// The response that needs no backend, if there is one.
    pub fn answer(&self, request: &Request<'_>, path: &str) -> Option<Answer> {
        match &self.action {
            // Browsers do not follow redirects of preflight requests.
            Action::Redirect(_) | Action::Forward(_) if self.cors.is_some() && is_preflight(request) => {
                Some(Answer::new(StatusCode::OK, Reason::Preflight))
            }
            Action::Redirect(redirect) => {
                let location = redirect.location(request, path, self.port);
                Some(Answer::redirect(redirect.status, location, Reason::Redirect))
            }
            Action::Fail(reason) => Some(invalid_route_response(reason)),
            Action::Forward(_) => None,
        }
    }

    /// Selects a backend. See [`pick`] for `random`.
    pub fn backend(
        &self,
        request: &Request<'_>,
        path: &str,
        random: f64,
    ) -> Result<SelectedBackend<'_>, Answer> {
        let (backend, weighted) = pick(self.backends(), random).map_err(invalid_route_response)?;
        if let Some(filters) = &weighted.changes
            && let Some(answer) = self.filter_response(filters, request, path)
        {
            return Err(answer);
        }

        match &backend.endpoints {
            Ok(_) => Ok(SelectedBackend {
                changes: weighted.changes.as_deref(),
                share: Some(weighted),
                ..backend.into()
            }),
            Err(reason) => {
                let reason = Reason::Unavailable(reason.clone());
                Err(Answer::new(StatusCode::SERVICE_UNAVAILABLE, reason))
            }
        }
    }

    /// The response that a backend's filters generate instead of forwarding the request.
    fn filter_response(&self, filters: &HeaderChanges, request: &Request<'_>, path: &str) -> Option<Answer> {
        let mut answer = if filters.cors.is_some() && is_preflight(request) {
            Answer::new(StatusCode::OK, Reason::Preflight)
        } else {
            let redirect = filters.redirect.as_ref()?;
            Answer::redirect(
                redirect.status,
                redirect.location(request, path, self.port),
                Reason::Redirect,
            )
        };

        if let Some(cors) = &filters.cors {
            let mut headers = HeaderMap::new();
            cors.add(&mut headers, request);
            answer.headers = headers
                .iter()
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
        }

        Some(answer)
    }
}

fn invalid_route_response(reason: &str) -> Answer {
    Answer::new(
        StatusCode::INTERNAL_SERVER_ERROR,
        Reason::Closed(reason.to_string()),
    )
}
