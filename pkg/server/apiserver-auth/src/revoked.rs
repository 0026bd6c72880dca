//! Revocation of all credentials of a node or user. The server keeps no list of certificates, only one record
//! per revoked subject, with a number that increases with every revocation. Certificates and tokens issued
//! later contain that number. Validity therefore does not depend on clocks, and can also be checked for a
//! kubelet, which reports only the user and groups of a certificate: the number is encoded in a group
//! (`pki::issued_after`).
//!
//! The number is the time of the revocation unless the clock is behind, because earlier releases compare it
//! with a certificate's date. Their records lack the field `marked`, and are still evaluated that way.
//!
//! Every request is checked, because connections are long-lived.
//!
//! A node's record is permanent: afterwards, joining under that name requires a token created for that node
//! ([`Tokens::check_admitted`]). Revocation deletes the node's tokens, so any such token was created later.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;
use svcnet_api::{ApiError, names};
use svcnet_store::Watcher;

use super::identity::{CertificateSubject, Issue, User};
use super::tokens::Tokens;
use crate::pki::{self, Authority};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    #[serde(rename = "certificatesBefore")]
    number: i64,
    /// Whether all credentials that were issued after this revocation contain its number.
    #[serde(default)]
    marked: bool,
}

impl Revocation {
    /// The revocation that follows `previous`. `now` is Unix time in seconds.
    fn next(previous: Option<Self>, now: i64) -> Self {
        Self {
            number: previous.map_or(now, |previous| now.max(previous.number.saturating_add(1))),
            marked: true,
        }
    }

    pub fn covers(self, issue: Issue) -> bool {
        match issue.revocation {
            Some(number) => number < self.number,
            None => self.marked || issue.time <= self.number,
        }
    }
}

impl CertificateSubject<'_> {
    /// Name of the record. Token ids contain no colon.
    fn record_name(self) -> String {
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
    /// Revokes all certificates and tokens of a node or user.
    pub async fn revoke_all(
        &self,
        subject: CertificateSubject<'_>,
        authority: &Authority,
    ) -> Result<(), ApiError> {
        subject.check()?;

        // Tokens first: a join in between would get a certificate that is newer than the record.
        for id in self.ids_of(subject) {
            self.revoke(&id, authority).await?;
        }

        let name = subject.record_name();
        let (previous, revision) = self.records.get::<Revocation>(&name).unzip();
        let record = json!(Revocation::next(previous, Timestamp::now().as_second()));
        self.records
            .put(&name, &record, revision)
            .await
            .map_err(ApiError::internal)?;

        if let CertificateSubject::Node(_) = subject {
            self.rotate_heartbeat_key().await?;
        }
        Ok(())
    }

    pub fn revocation(&self, subject: CertificateSubject<'_>) -> Option<Revocation> {
        self.records
            .get(&subject.record_name())
            .map(|(revocation, _)| revocation)
    }

    /// The number of the latest revocation of a node or user.
    pub fn revocation_number(&self, subject: CertificateSubject<'_>) -> Option<i64> {
        self.revocation(subject).map(|revocation| revocation.number)
    }

    /// Whether the caller's certificate is revoked.
    pub fn is_revoked(&self, user: &User) -> bool {
        user.certificate.as_ref().is_some_and(|certificate| {
            self.revocation(certificate.subject())
                .is_some_and(|revocation| revocation.covers(certificate.issue))
        })
    }

    /// Whether a certificate is revoked, given only its user and groups. Its date is unknown, so it must
    /// contain the revocation number.
    pub fn is_revoked_by_groups(&self, user: &User) -> bool {
        let subject = user
            .node()
            .map_or(CertificateSubject::User(&user.name), CertificateSubject::Node);
        let issue = Issue {
            time: i64::MIN,
            revocation: pki::issued_after(user.groups.iter().map(String::as_str)),
        };
        self.revocation(subject)
            .is_some_and(|revocation| revocation.covers(issue))
    }

    /// Returns once the caller's certificate is revoked.
    pub async fn certificate_revoked(&self, user: &User) {
        if user.certificate.is_none() {
            return std::future::pending().await;
        }
        let Some(mut changes) = self.changes() else {
            return std::future::pending().await;
        };

        while !self.is_revoked(user) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Changes to tokens and revocations from now on.
    pub fn changes(&self) -> Option<Watcher> {
        self.records.watch(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocation_does_not_depend_on_the_clock() {
        let first = Revocation::next(None, 1000);
        assert!(first.covers(Issue::new(9999, None)), "dated in the future");

        let reissued = Issue::new(5, Some(first.number));
        assert!(!first.covers(reissued));

        let after_a_reboot_in_1970 = Revocation::next(Some(first), 5);
        assert!(after_a_reboot_in_1970.covers(reissued));
    }

    #[test]
    fn records_of_earlier_releases_compare_dates() {
        let stored: Revocation =
            serde_json::from_str(r#"{"revision": 7, "certificatesBefore": 1000}"#).unwrap();
        assert!(stored.covers(Issue::new(1000, None)));
        assert!(!stored.covers(Issue::new(1001, None)));
    }
}
