//! Revoked certificates. A record for each revoked node or user holds the time of the revocation: certificates issued before
//! are refused, later ones accepted. So the server needs no list of the certificates that it has issued.
//!
//! New certificates are dated after the record. Every request is checked, because connections last.
//!
//! The record of a node stays: from then on only a token created for this node admits its name
//! ([`Tokens::check_admitted`]). Revoking deletes the tokens that name the node, so a token that does was created later.

use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::{ApiError, names};
use svcnet_store::Watcher;

use super::identity::{Role, User};
use super::tokens::Tokens;
use crate::pki::Authority;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateSubject<'a> {
    Node(&'a str),
    /// A person or program, such as `svcnet-admin`.
    User(&'a str),
}

impl<'a> CertificateSubject<'a> {
    /// Whom the caller's certificate was issued to, if there is one.
    fn of(user: &'a User) -> Option<Self> {
        user.certified?;
        Some(match &user.role {
            Role::Node(node) => Self::Node(node),
            _ => Self::User(&user.name),
        })
    }

    /// Name of the record. Token ids contain no colon.
    fn record(self) -> String {
        match self {
            Self::Node(name) => format!("node:{name}"),
            Self::User(name) => format!("user:{name}"),
        }
    }

    fn check(self) -> Result<(), ApiError> {
        match self {
            Self::Node(name) => match names::dns_subdomain(name).first() {
                Some(problem) => Err(ApiError::bad_request(format!(
                    "node: Invalid value: {name:?}: {problem}"
                ))),
                None => Ok(()),
            },
            Self::User(name)
                if name.is_empty() || name.contains('/') || name.chars().any(char::is_control) =>
            {
                Err(ApiError::bad_request(format!(
                    "user: Invalid value: {name:?}: not a user name"
                )))
            }
            Self::User(_) => Ok(()),
        }
    }
}

impl Tokens {
    /// Revokes all certificates of a node or user, and the tokens that name it.
    pub(crate) async fn revoke_all(
        &self,
        subject: CertificateSubject<'_>,
        authority: &Authority,
    ) -> Result<(), ApiError> {
        subject.check()?;
        let name = subject.record();
        let revision = self.records.get::<Value>(&name).map(|(_, revision)| revision);
        let record = json!({"certificatesBefore": Timestamp::now().as_second()});
        self.records
            .put(&name, &record, revision)
            .await
            .map_err(ApiError::internal)?;
        if let CertificateSubject::Node(_) = subject {
            self.renew_heartbeat_key().await?;
        }
        for id in self.of(subject) {
            self.revoke(&id, authority).await?;
        }
        Ok(())
    }

    /// The second up to which the certificates of a node or user are revoked.
    pub(crate) fn revoked_until(&self, subject: CertificateSubject<'_>) -> Option<i64> {
        let (record, _) = self.records.get::<Value>(&subject.record())?;
        record["certificatesBefore"].as_i64()
    }

    /// Whether the caller's certificate is revoked.
    pub(crate) fn is_revoked(&self, user: &User) -> bool {
        match (CertificateSubject::of(user), user.certified) {
            (Some(subject), Some(made)) => self.revoked_until(subject).is_some_and(|until| made <= until),
            _ => false,
        }
    }

    /// Returns once the caller's certificate is revoked.
    pub(crate) async fn certificate_revoked(&self, user: &User) {
        let Some(mut changes) = CertificateSubject::of(user).and_then(|_| self.changes()) else {
            return std::future::pending().await;
        };
        while !self.is_revoked(user) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Changes to tokens and revocations from now on.
    pub(crate) fn changes(&self) -> Option<Watcher> {
        self.records.watch(None)
    }
}
