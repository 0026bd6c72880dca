//! Users, groups and roles.

use std::sync::Arc;

use jiff::Timestamp;
use rustls_pki_types::CertificateDer;
use serde_json::{Map, Value, json};

use crate::pki;

pub(crate) const GROUP_ADMINS: &str = "system:masters";
pub const GROUP_CONTROLLERS: &str = "system:controller";
pub const CONTROLLER_USER: &str = "system:svcnet-controller";
pub(crate) const GROUP_NODES: &str = "system:nodes";
/// Group of read-only users.
pub(crate) const GROUP_VIEWERS: &str = "svcnet:viewers";
/// Group of callers with a join token.
pub(crate) const GROUP_BOOTSTRAPPERS: &str = "system:bootstrappers";
/// Group of all authenticated callers.
pub(crate) const GROUP_AUTHENTICATED: &str = "system:authenticated";
/// Group of all ServiceAccounts, and the prefix of the per-namespace groups.
const GROUP_ACCOUNTS: &str = "system:serviceaccounts";
const GROUP_UNAUTHENTICATED: &str = "system:unauthenticated";
pub(crate) const ANONYMOUS: &str = "system:anonymous";
/// Replaces the token id in the user name of a caller that uses the server token.
pub(crate) const SERVER_TOKEN_HOLDER: &str = "svcnet";
/// Prefix of nodes' user names.
pub const NODE_PREFIX: &str = "system:node:";
const ACCOUNT_PREFIX: &str = "system:serviceaccount:";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub groups: Vec<String>,
    pub role: Role,
    /// The token that the caller authenticated with, if any.
    pub token: Option<TokenInfo>,
    /// The certificate that the caller authenticated with, if any.
    pub(crate) certificate: Option<Certificate>,
    /// Details of the ServiceAccount, if the caller used a ServiceAccount token.
    pub(crate) account: Option<Account>,
}

/// The subject and issue time of a client certificate, which are compared with revocations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Certificate {
    /// The name of a node or of a user.
    name: String,
    is_node: bool,
    pub(crate) issue: Issue,
}

impl Certificate {
    pub(super) fn subject(&self) -> CertificateSubject<'_> {
        if self.is_node {
            CertificateSubject::Node(&self.name)
        } else {
            CertificateSubject::User(&self.name)
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CertificateSubject<'a> {
    Node(&'a str),
    /// A person or program, such as `svcnet-admin`.
    User(&'a str),
}

/// When a certificate or token was issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Issue {
    /// Unix time in seconds, by the issuer's clock.
    pub(crate) time: i64,
    /// The number of the subject's latest revocation at that time, if there was one.
    pub(crate) revocation: Option<i64>,
}

impl Issue {
    pub fn new(time: i64, revocation: Option<i64>) -> Self {
        Self { time, revocation }
    }
}

/// The identity behind a ServiceAccount token, as a TokenReview reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Account {
    pub(crate) uid: String,
    /// Name and uid of the pod and the node that the token is bound to.
    pub(crate) pod: Option<(String, String)>,
    pub(crate) node: Option<(String, String)>,
}

impl Account {
    pub fn new(uid: String, pod: Option<(String, String)>, node: Option<(String, String)>) -> Self {
        Self { uid, pod, node }
    }
}

/// A caller's token. When it expires, the caller's watches are closed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenInfo {
    pub id: String,
    pub expires: Option<Timestamp>,
    /// The claims of a ServiceAccount's token. `None` for a token that the server keeps a record of.
    pub claims: Option<Arc<Value>>,
}

impl TokenInfo {
    pub fn of_account(id: String, expires: Option<Timestamp>, claims: Arc<Value>) -> Self {
        Self {
            id,
            expires,
            claims: Some(claims),
        }
    }
}

/// A user's role in the cluster, derived from its groups. Permissions come from the `Authorizer`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    Admin,
    Controller,
    /// The node with this name.
    Node(String),
    Viewer,
    /// May join as the named node, or as any node if `None`.
    Bootstrapper(Option<String>),
    /// Any other authenticated user.
    Nobody,
    Anonymous,
}

impl Role {
    fn of(name: &str, groups: &[String]) -> Self {
        if has_group(groups, GROUP_ADMINS) {
            return Self::Admin;
        }
        if has_group(groups, GROUP_CONTROLLERS) {
            return Self::Controller;
        }

        if let Some(node) = name.strip_prefix(NODE_PREFIX)
            && !node.is_empty()
            && has_group(groups, GROUP_NODES)
        {
            return Self::Node(node.to_string());
        }

        if has_group(groups, GROUP_VIEWERS) {
            return Self::Viewer;
        }
        if has_group(groups, GROUP_BOOTSTRAPPERS) {
            return Self::Bootstrapper(None);
        }

        Self::Nobody
    }
}

impl User {
    pub fn anonymous() -> Self {
        Self {
            name: ANONYMOUS.to_string(),
            groups: vec![GROUP_UNAUTHENTICATED.to_string()],
            role: Role::Anonymous,
            token: None,
            certificate: None,
            account: None,
        }
    }

    pub fn apiserver() -> Self {
        Self::new("system:apiserver", [GROUP_ADMINS.to_string()])
    }

    /// The caller on the plain HTTP listener. Unlike the server itself, it is subject to webhooks.
    pub fn unsecured() -> Self {
        Self::new("system:unsecured", [GROUP_ADMINS.to_string()])
    }

    /// A caller with a join token, which may be restricted to one node.
    pub(crate) fn bootstrapper(id: &str, node: Option<String>) -> Self {
        Self {
            role: Role::Bootstrapper(node),
            ..Self::new(
                &format!("system:bootstrap:{id}"),
                [GROUP_BOOTSTRAPPERS.to_string()],
            )
        }
    }

    /// A ServiceAccount. It has no permissions except those that bindings grant.
    pub fn account(namespace: &str, name: &str, account: Account) -> Self {
        Self {
            account: Some(account),
            ..Self::new(&account_user(namespace, name), account_groups(namespace))
        }
    }

    /// Whether the caller uses the server token, with which any node can join.
    pub fn holds_server_token(&self) -> bool {
        matches!(self.role, Role::Bootstrapper(None))
            && self.name.strip_prefix("system:bootstrap:") == Some(SERVER_TOKEN_HOLDER)
    }

    /// An authenticated user, unless it is `system:anonymous`.
    pub fn new(name: &str, groups: impl IntoIterator<Item = String>) -> Self {
        let mut user = Self::with_exact_groups(name, groups.into_iter().collect());
        if !user.is_in(GROUP_AUTHENTICATED) && !user.is_in(GROUP_UNAUTHENTICATED) {
            user.groups.push(GROUP_AUTHENTICATED.to_string());
        }
        user
    }

    /// The subject of a review, with exactly the groups that the review lists.
    pub fn with_exact_groups(name: &str, groups: Vec<String>) -> Self {
        if name == ANONYMOUS {
            return Self::anonymous();
        }

        Self {
            name: name.to_string(),
            role: Role::of(name, &groups),
            groups,
            token: None,
            certificate: None,
            account: None,
        }
    }

    /// When the certificate that the caller authenticated with was issued.
    pub fn certificate_issue(&self) -> Option<Issue> {
        self.certificate.as_ref().map(|certificate| certificate.issue)
    }

    pub fn is_anonymous(&self) -> bool {
        self.role == Role::Anonymous
    }

    pub(crate) fn is_in(&self, group: &str) -> bool {
        has_group(&self.groups, group)
    }

    /// The user as a `UserInfo`.
    pub fn info(&self) -> Value {
        let mut info = json!({"username": self.name, "groups": self.groups});
        let mut extra = Map::new();

        if let Some(token) = &self.token {
            let kind = if token.claims.is_none() { "TOKEN" } else { "JTI" };
            insert_extra(&mut extra, "credential-id", &format!("{kind}={}", token.id));
        }
        if let Some(account) = &self.account {
            info["uid"] = account.uid.as_str().into();
            for (kind, object) in [("node", &account.node), ("pod", &account.pod)] {
                if let Some((name, uid)) = object {
                    insert_extra(&mut extra, &format!("{kind}-name"), name);
                    insert_extra(&mut extra, &format!("{kind}-uid"), uid);
                }
            }
        }

        if !extra.is_empty() {
            info["extra"] = extra.into();
        }

        info
    }

    /// The node name, if the user is a node, regardless of its other groups.
    pub fn node(&self) -> Option<&str> {
        let node = self.name.strip_prefix(NODE_PREFIX)?;
        if node.is_empty() || !self.is_in(GROUP_NODES) {
            return None;
        }
        Some(node)
    }
}

fn has_group(groups: &[String], group: &str) -> bool {
    groups.iter().any(|entry| entry == group)
}

fn insert_extra(extra: &mut Map<String, Value>, name: &str, value: &str) {
    extra.insert(format!("authentication.kubernetes.io/{name}"), json!([value]));
}

/// Whether CertificateSigningRequests are forbidden to request a group. No binding can withdraw the
/// permissions of these groups, a node could renew its certificate indefinitely, and a group with a
/// revocation number would defeat revocation.
pub fn is_reserved_group(group: &str) -> bool {
    [GROUP_ADMINS, GROUP_BOOTSTRAPPERS, GROUP_CONTROLLERS, GROUP_NODES].contains(&group)
        || pki::issued_after([group].into_iter()).is_some()
}

/// The user name of a ServiceAccount.
pub fn account_user(namespace: &str, name: &str) -> String {
    format!("{ACCOUNT_PREFIX}{namespace}:{name}")
}

/// The namespace and name of the ServiceAccount with this user name.
pub(super) fn account_of(user: &str) -> Option<(&str, &str)> {
    user.strip_prefix(ACCOUNT_PREFIX)?.split_once(':')
}

/// The groups of the ServiceAccounts of a namespace.
pub(super) fn account_groups(namespace: &str) -> Vec<String> {
    vec![
        GROUP_ACCOUNTS.to_string(),
        format!("{GROUP_ACCOUNTS}:{namespace}"),
    ]
}

/// The user of a client certificate (CN is the user, each O a group), and its expiry in Unix seconds. rustls
/// has verified the certificate, but does not check the expiry of resumed sessions.
pub fn from_certificate(der: &CertificateDer<'_>, authority: &pki::Authority) -> Option<(User, i64)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let name = pki::common_name(certificate.subject())?;
    let groups = pki::organizations(certificate.subject()).map(str::to_string);
    let validity = certificate.validity();

    let now = authority.clock.read().now;
    let expiry = authority.expiry(&certificate);
    if expiry <= now {
        return None;
    }

    let mut user = User::new(name, groups);
    user.certificate = Some(Certificate {
        name: user.node().unwrap_or(name).to_string(),
        is_node: user.node().is_some(),
        issue: Issue {
            time: pki::issued_at(validity),
            revocation: pki::issued_after(user.groups.iter().map(String::as_str)),
        },
    });
    Some((user, expiry))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_determine_the_role() {
        for (name, groups, role) in [
            ("svcnet-admin", &["system:masters"][..], Role::Admin),
            ("system:node:n1", &["system:nodes"], Role::Node("n1".to_string())),
            ("system:node:n1", &[], Role::Nobody),
            ("system:node:", &["system:nodes"], Role::Nobody),
            ("n1", &["system:nodes"], Role::Nobody),
            ("alice", &["svcnet:viewers"], Role::Viewer),
            ("system:anonymous", &["system:masters"], Role::Anonymous),
        ] {
            let user = User::new(name, groups.iter().map(|g| (*g).to_string()));
            assert_eq!(user.role, role, "{name} {groups:?}");

            let authenticated = user.groups.iter().any(|g| g == GROUP_AUTHENTICATED);
            assert_eq!(authenticated, role != Role::Anonymous, "{name}");
        }
    }
}
