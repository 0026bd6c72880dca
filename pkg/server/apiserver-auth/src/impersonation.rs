//! Impersonation (`kubectl --as`): the caller needs the verb `impersonate` for the user, and for each group,
//! uid and extra value.

use http::{HeaderMap, HeaderValue};
use percent_encoding::percent_decode_str;
use svcnet_api::{ApiError, names};

use super::attributes::Attributes;
use super::authorizer::Authorizer;
use super::identity::{User, account_groups, account_of};

const EXTRA_PREFIX: &str = "impersonate-extra-";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// The user that the caller impersonates, if any.
pub(super) fn impersonated_user(
    authorizer: &Authorizer,
    caller: &User,
    headers: &HeaderMap,
) -> Result<Option<User>, ApiError> {
    let groups: Vec<String> = headers
        .get_all("impersonate-group")
        .iter()
        .map(header_text)
        .collect();
    let uid = first_value(headers, "impersonate-uid");
    let extras: Vec<_> = headers
        .iter()
        .filter_map(|(name, value)| {
            let key = percent_decode_str(name.as_str().strip_prefix(EXTRA_PREFIX)?);
            Some((key.decode_utf8_lossy(), header_text(value)))
        })
        .collect();

    let Some(name) = first_value(headers, "impersonate-user") else {
        if groups.is_empty() && uid.is_none() && extras.is_empty() {
            return Ok(None);
        }
        // The message and the status are those of kube-apiserver.
        return Err(ApiError::internal("requested [] without impersonating a user"));
    };

    let account = account_of(&name).filter(|(namespace, name)| {
        names::dns_label(namespace).is_empty() && names::dns_subdomain(name).is_empty()
    });
    let attributes = match account {
        Some((namespace, account)) => Attributes {
            namespace,
            ..impersonation_attributes("", "serviceaccounts", account)
        },
        None => impersonation_attributes("", "users", &name),
    };
    authorizer.authorize(caller, &attributes)?;

    for group in &groups {
        authorizer.authorize(caller, &impersonation_attributes("", "groups", group))?;
    }
    for (key, value) in &extras {
        let attributes = Attributes {
            subresource: key,
            ..impersonation_attributes(AUTHENTICATION, "userextras", value)
        };
        authorizer.authorize(caller, &attributes)?;
    }
    if let Some(uid) = &uid {
        authorizer.authorize(caller, &impersonation_attributes(AUTHENTICATION, "uids", uid))?;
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

fn impersonation_attributes<'a>(group: &'a str, resource: &'a str, name: &'a str) -> Attributes<'a> {
    Attributes {
        verb: "impersonate",
        group,
        resource,
        name,
        ..Attributes::default()
    }
}

fn first_value(headers: &HeaderMap, name: &str) -> Option<String> {
    headers
        .get(name)
        .map(header_text)
        .filter(|value| !value.is_empty())
}

fn header_text(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes()).into_owned()
}
