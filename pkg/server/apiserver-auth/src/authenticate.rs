//! Identifies the caller of a request.

use http::HeaderMap;
use http::header::AUTHORIZATION;
use svcnet_api::{ApiError, Reason};

use super::authorizer::Authorizer;
use super::identity::User;
use super::impersonation::impersonated_user;
use super::tokens::{TokenCheck, Tokens};

/// An authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Caller {
    pub user: User,
    /// The user who impersonates `user` (`kubectl --as`).
    pub impersonator: Option<User>,
}

/// A failed authentication: the response, and the reason for the audit log.
#[derive(Debug)]
#[non_exhaustive]
pub struct AuthFailure {
    pub error: ApiError,
    pub user: User,
    pub reason: String,
}

/// Authenticates by client certificate, or else by bearer token, which `check_token` resolves to a user. An
/// invalid token is rejected even on paths that need no authentication.
pub fn authenticate(
    tokens: &Tokens,
    authorizer: &Authorizer,
    peer: User,
    headers: &HeaderMap,
    check_token: impl FnOnce(&str) -> TokenCheck,
) -> Result<Caller, Box<AuthFailure>> {
    let token = headers
        .get(AUTHORIZATION)
        .and_then(|value| value.to_str().ok())
        .and_then(bearer_token);
    let user = match token {
        Some(token) if peer.is_anonymous() => match check_token(token) {
            TokenCheck::Valid(user) => *user,
            TokenCheck::Expired(id, expiry) => {
                return Err(unauthorized(format!("token {id} expired at {expiry}")));
            }
            TokenCheck::NotYetValid(id, start) => {
                let reason = format!("token {id} is not valid before {start}: check the servers' clocks");
                return Err(unauthorized(reason));
            }
            TokenCheck::Unknown => return Err(unauthorized("unknown or revoked token".to_string())),
        },
        _ if tokens.is_revoked(&peer) => {
            let reason = format!("the certificate of {} is revoked", peer.name);
            return Err(unauthorized(reason));
        }
        // As in kube-apiserver, a certificate takes precedence over a token.
        _ => peer,
    };

    match impersonated_user(authorizer, &user, headers) {
        Ok(None) => Ok(Caller {
            user,
            impersonator: None,
        }),
        Ok(Some(target)) => Ok(Caller {
            user: target,
            impersonator: Some(user),
        }),
        Err(error) if error.reason == Reason::Unauthorized => {
            Err(unauthorized("impersonation without authentication".to_string()))
        }
        Err(error) => {
            let reason = error.message.clone();
            Err(Box::new(AuthFailure { error, user, reason }))
        }
    }
}

/// Schemes are case-insensitive (RFC 9110, section 11.1).
fn bearer_token(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    Some(token.trim())
}

fn unauthorized(reason: String) -> Box<AuthFailure> {
    Box::new(AuthFailure {
        error: ApiError::new(Reason::Unauthorized, "Unauthorized"),
        user: User::anonymous(),
        reason,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemes_are_case_insensitive() {
        assert_eq!(bearer_token("Bearer a.b"), Some("a.b"));
        assert_eq!(bearer_token("bearer  a.b "), Some("a.b"));
        assert_eq!(bearer_token("Basic a.b"), None);
        assert_eq!(bearer_token("Bearer"), None);
    }
}
