//! Authorizes clients by source address, password, or an authentication service.

use std::net::IpAddr;

use http::{HeaderValue, StatusCode, header};

use super::Worker;
use super::external_auth::AuthGrant;
use crate::routing::request::Request;
use crate::routing::settings::Settings;
use crate::routing::table::Table;
use crate::routing::{Answer, Reason, RouteMatch, headers};

impl Worker {
    /// A client must pass all checks of its Ingress, or with `satisfy: any` one of them.
    pub(super) async fn authorize(
        &self,
        table: &Table,
        matched: &RouteMatch<'_>,
        request: &Request<'_>,
        peer: IpAddr,
    ) -> Result<AuthGrant, Answer> {
        let route = matched.route;
        let settings = &route.settings;
        let mut denials = Denials::default();

        if !route.access.is_empty() {
            match matched.refuse_source(request.client) {
                Some(answer) => denials.add(answer, settings)?,
                None if settings.satisfy_any && route.access.allows_explicitly(request.client) => {
                    return Ok(AuthGrant::default());
                }
                None => {}
            }
        }

        if route.needs_no_auth {
            return denials.outcome();
        }

        let input = headers::input(matched, request);
        let request = &Request {
            headers: &input,
            ..*request
        };

        if let Some(users) = &route.users {
            if !self.shared.passwords.verify(request.headers, users).await {
                denials.add(password_challenge(settings), settings)?;
            } else if settings.satisfy_any {
                return Ok(AuthGrant::default());
            }
        }

        if let Some(service) = &route.auth_service {
            // Boxed, because few requests need it: keeps the future small.
            match Box::pin(self.check_external_auth(service, matched, request, peer, &table.defaults)).await {
                Ok(grant) => return Ok(grant),
                Err(answer) => denials.add(answer, settings)?,
            }
        }

        denials.outcome()
    }
}

fn password_challenge(settings: &Settings) -> Answer {
    let mut answer = Answer::new(StatusCode::UNAUTHORIZED, Reason::Password);
    let challenge = format!("Basic realm=\"{}\"", settings.basic_auth.realm);
    if let Ok(challenge) = HeaderValue::from_bytes(challenge.as_bytes()) {
        answer.headers.push((header::WWW_AUTHENTICATE, challenge));
    }
    answer
}

/// The response to send if no check passes. As in nginx, an authentication challenge takes precedence.
#[derive(Default)]
struct Denials(Option<Answer>);

impl Denials {
    /// Records a failed check. Returns an error if the check is mandatory.
    fn add(&mut self, answer: Answer, settings: &Settings) -> Result<(), Answer> {
        // The service made no decision, so the other checks cannot decide either.
        if !settings.satisfy_any || answer.status.is_server_error() {
            return Err(answer);
        }

        let has_challenge = self
            .0
            .as_ref()
            .is_some_and(|earlier| earlier.status != StatusCode::FORBIDDEN);
        if !has_challenge || answer.location.is_some() {
            self.0 = Some(answer);
        }

        Ok(())
    }

    fn outcome(self) -> Result<AuthGrant, Answer> {
        match self.0 {
            Some(answer) => Err(answer),
            None => Ok(AuthGrant::default()),
        }
    }
}
