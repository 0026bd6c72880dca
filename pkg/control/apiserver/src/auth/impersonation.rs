//! Impersonation (`kubectl --as`): the caller needs the verb `impersonate` for the user, and for each group,
//! uid and extra value.

use http::HeaderMap;
use percent_encoding::percent_decode_str;
use svcnet_api::{ApiError, names};

use super::attributes::Attributes;
use super::authorizer::Authorizer;
use super::identity::{User, account_groups, account_of};

const EXTRA_PREFIX: &str = "impersonate-extra-";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// The user that the caller impersonates, if any.
pub(super) fn impersonated(
    authorizer: &Authorizer,
    caller: &User,
    headers: &HeaderMap,
) -> Result<Option<User>, ApiError> {
    let text = |value: &http::HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
    let first = |name: &str| headers.get(name).map(text).filter(|value| !value.is_empty());
    let groups: Vec<String> = headers.get_all("impersonate-group").iter().map(text).collect();
    let uid = first("impersonate-uid");
    let extras = headers.iter().filter_map(|(name, value)| {
        let key = percent_decode_str(name.as_str().strip_prefix(EXTRA_PREFIX)?);
        Some((key.decode_utf8_lossy(), text(value)))
    });
    let extras: Vec<_> = extras.collect();

    let Some(name) = first("impersonate-user") else {
        if groups.is_empty() && uid.is_none() && extras.is_empty() {
            return Ok(None);
        }
        // kube-apiserver's message and status.
        return Err(ApiError::internal("requested [] without impersonating a user"));
    };

    let authorize = |group, resource, subresource, namespace, name| {
        let wanted = Attributes {
            verb: "impersonate",
            group,
            resource,
            subresource,
            namespace,
            name,
        };
        authorizer.authorize(caller, &wanted)
    };
    let is_valid = |(namespace, name): &(&str, &str)| {
        names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty()
    };
    let account = account_of(&name).filter(is_valid);
    match account {
        Some((namespace, account)) => authorize("", "serviceaccounts", "", namespace, account)?,
        None => authorize("", "users", "", "", &name)?,
    }
    for group in &groups {
        authorize("", "groups", "", "", group)?;
    }
    for (key, value) in &extras {
        authorize(AUTHENTICATION, "userextras", key, "", value)?;
    }
    if let Some(uid) = &uid {
        authorize(AUTHENTICATION, "uids", "", "", uid)?;
    }

    let groups = match account {
        Some((namespace, _)) if groups.is_empty() => account_groups(namespace),
        _ => groups.clone(),
    };
    Ok(Some(User {
        // Watches and sessions are closed when the caller's own credential expires or is revoked.
        token: caller.token.clone(),
        certificate: caller.certificate.clone(),
        ..User::new(&name, groups)
    }))
}
