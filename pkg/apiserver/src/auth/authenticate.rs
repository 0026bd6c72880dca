//! Identifies the caller of a request.

use http::HeaderMap;
use http::header::AUTHORIZATION;
use svcnet_api::{ApiError, Reason};

use super::identity::{GROUP_AUTHENTICATED, Role, User, account_groups};
use super::tokens::{TokenCheck, Tokens};

/// An authenticated caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) user: User,
    /// The administrator who acts as `user` (`kubectl --as`).
    pub(crate) impersonator: Option<User>,
}

/// A failed authentication: the response, and the reason for the audit log.
#[derive(Debug)]
pub(crate) struct AuthFailure {
    pub(crate) error: ApiError,
    pub(crate) user: User,
    pub(crate) reason: String,
}

/// Authenticates by client certificate, else by bearer token, whose holder `holder` finds. An invalid token is refused even where none is
/// needed.
pub(crate) fn authenticate(
    tokens: &Tokens,
    peer: User,
    headers: &HeaderMap,
    holder: impl FnOnce(&str) -> TokenCheck,
) -> Result<Caller, Box<AuthFailure>> {
    let given = headers.get(AUTHORIZATION).and_then(|a| a.to_str().ok());
    let token = given.and_then(bearer);
    let user = match token {
        Some(token) if peer.is_anonymous() => match holder(token) {
            TokenCheck::Good(user) => *user,
            TokenCheck::Expired(id, end) => {
                return Err(unauthorized(format!("token {id} expired at {end}")));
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
    impersonate(user, headers)
}

/// Schemes are case-insensitive (RFC 9110, section 11.1).
fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn unauthorized(reason: String) -> Box<AuthFailure> {
    Box::new(AuthFailure {
        error: ApiError::new(Reason::Unauthorized, "Unauthorized"),
        user: User::anonymous(),
        reason,
    })
}

/// Impersonation: `Impersonate-User`, and any number of `Impersonate-Group`. Only administrators may.
fn impersonate(user: User, headers: &HeaderMap) -> Result<Caller, Box<AuthFailure>> {
    let text = |name: &str| {
        headers
            .get(name)
            .and_then(|v| v.to_str().ok())
            .filter(|v| !v.is_empty())
    };
    let groups: Vec<String> = headers
        .get_all("impersonate-group")
        .iter()
        .filter_map(|v| v.to_str().ok().map(str::to_string))
        .collect();
    let Some(name) = text("impersonate-user") else {
        if groups.is_empty() && text("impersonate-uid").is_none() {
            return Ok(Caller {
                user,
                impersonator: None,
            });
        }
        // kube-apiserver's message and status.
        let reason = "requested [] without impersonating a user".to_string();
        let error = ApiError::internal(&reason);
        return Err(Box::new(AuthFailure { error, user, reason }));
    };
    if user.is_anonymous() {
        return Err(unauthorized("impersonation without authentication".to_string()));
    }
    if user.role != Role::Admin {
        let reason = format!(
            "users \"{name}\" is forbidden: User \"{}\" cannot impersonate resource \"users\" in API group \"\" at the \
             cluster scope",
            user.name
        );
        let mut error = ApiError::new(Reason::Forbidden, reason.as_str());
        error.details = Some(serde_json::json!({"name": name, "kind": "users"}));
        return Err(Box::new(AuthFailure { error, user, reason }));
    }
    let groups = if groups.is_empty() {
        account_groups(name)
    } else {
        groups
    };
    let mut acted = User::new(name, groups);
    // Impersonation ends with the administrator's token.
    acted.token.clone_from(&user.token);
    debug_assert!(acted.is_anonymous() || acted.groups.iter().any(|g| g == GROUP_AUTHENTICATED));
    Ok(Caller {
        user: acted,
        impersonator: Some(user),
    })
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn as_user(user: User, headers: &[(&'static str, &str)]) -> Result<Caller, Box<AuthFailure>> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, HeaderValue::from_str(value).unwrap());
        }
        impersonate(user, &map)
    }

    #[test]
    fn administrators_impersonate_users_and_get_only_their_rights() {
        let headers = [
            ("impersonate-user", "system:node:n1"),
            ("impersonate-group", "system:nodes"),
        ];
        let caller = as_user(User::apiserver(), &headers).unwrap();
        assert_eq!(caller.user.role, Role::Node("n1".to_string()));
        assert_eq!(caller.impersonator.unwrap().name, "system:apiserver");
        let nobody = as_user(User::apiserver(), &headers[..1]).unwrap();
        assert_eq!(nobody.user.role, Role::Nobody, "groups must be named");
        let viewer = User::new("alice", ["svcnet:viewers".to_string()]);
        let refused = as_user(viewer, &[("impersonate-user", "bob")]).unwrap_err();
        assert_eq!(
            refused.error.message,
            "users \"bob\" is forbidden: User \"alice\" cannot impersonate resource \"users\" in API group \"\" at the \
             cluster scope"
        );
        let refused = as_user(User::anonymous(), &headers).unwrap_err();
        assert_eq!(refused.error.reason, Reason::Unauthorized);
        assert!(as_user(User::apiserver(), &[("impersonate-group", "system:masters")]).is_err());
    }

    #[test]
    fn schemes_are_case_insensitive() {
        assert_eq!(bearer("Bearer a.b"), Some("a.b"));
        assert_eq!(bearer("bearer  a.b "), Some("a.b"));
        assert_eq!(bearer("Basic a.b"), None);
        assert_eq!(bearer("Bearer"), None);
    }
}
