//! Signs approved CertificateSigningRequests for client certificates, and deletes old requests of all signers
//! (Kubernetes, pkg/controller/certificates). Without requests, the task has no timer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind, Reason};
use svcnet_store::{Range, WatchError};
use tokio::time::sleep;

use crate::auth::{self, CertificateSubject};
use crate::object::{self, meta_text};
use crate::pki::{self, CLIENT_SIGNER, SigningRequest, Terms};
use crate::registry::{DeleteOptions, WriteRequest};
use crate::server::Server;

/// How long a request is kept once it is issued, denied or failed, in seconds.
const FINISHED_TTL: i64 = 60 * 60;
/// How long a request waits for approval, and then for its certificate, in seconds.
const WAITING_TTL: i64 = 24 * 60 * 60;
/// Delay after a failed write, in seconds.
const RETRY_DELAY: i64 = 5;
/// Longest sleep in seconds. Deadlines are in wall-clock time, which may jump.
const SLEEP_MAX: i64 = 10 * 60;

/// Handles requests until shutdown.
pub(crate) async fn run(server: Arc<Server>) {
    if let Some(kind) = by_resource("certificates.k8s.io", "v1", "certificatesigningrequests") {
        let mut signer = Signer {
            server: &server,
            kind,
            due: BTreeMap::new(),
            is_failing: false,
        };
        server.shutdown.run_until_cancelled(signer.follow()).await;
    }
}

struct Signer<'a> {
    server: &'a Server,
    kind: &'static Kind,
    /// When each request must be examined again, as Unix time in seconds.
    due: BTreeMap<String, i64>,
    is_failing: bool,
}

impl Signer<'_> {
    async fn follow(&mut self) {
        let registry = &self.server.registry;
        let collection = registry.collection(self.kind);
        while let Ok(all) = registry.store.list(collection, &Range::default(), None) {
            let objects = all
                .entries
                .into_iter()
                .filter_map(|(_, entry)| object::parse(&entry).ok());
            self.due = objects
                .map(|object| (meta_text(&object, "name").to_string(), i64::MIN))
                .collect();
            let Ok(mut changes) = registry.store.watch(collection, all.revision) else {
                continue;
            };

            loop {
                let delay = self.handle_due().await;
                let changed = tokio::select! {
                    changed = changes.next() => changed,
                    () = sleep(delay.unwrap_or_default()), if delay.is_some() => continue,
                };
                match changed {
                    Ok(changed) => {
                        let names = changed.events.iter().map(|event| event.name().to_string());
                        self.due.extend(names.map(|name| (name, i64::MIN)));
                    }
                    Err(WatchError::Compacted(_)) => break,
                    Err(WatchError::Closed) => return,
                }
            }
        }
    }

    /// Returns the time until the next request is due.
    async fn handle_due(&mut self) -> Option<Duration> {
        let now = Timestamp::now().as_second();
        let names: Vec<String> = self
            .due
            .extract_if(.., |_, due| *due <= now)
            .map(|(name, _)| name)
            .collect();
        for name in names {
            let due = match self.handle(&name, now).await {
                Ok(due) => due,
                // The watch reports the change that has caused this.
                Err(error) if matches!(error.reason, Reason::NotFound | Reason::Conflict) => {
                    Some(now + RETRY_DELAY)
                }
                Err(error) => {
                    if !std::mem::replace(&mut self.is_failing, true) {
                        tracing::warn!(object.name = name, reason = %error, "cannot write a CertificateSigningRequest");
                    }
                    Some(now + RETRY_DELAY)
                }
            };
            self.due.extend(due.map(|due| (name, due)));
        }

        // Repeated failures are logged once.
        let next = self.due.values().min().map(|due| (due - now).clamp(1, SLEEP_MAX));
        self.is_failing &= next.is_some_and(|next| next <= RETRY_DELAY);
        next.map(|seconds| Duration::from_secs(seconds.unsigned_abs()))
    }

    /// Signs or deletes a request if it is time. Otherwise returns when it expires.
    async fn handle(&self, name: &str, now: i64) -> Result<Option<i64>, ApiError> {
        let registry = &self.server.registry;
        let Some(entry) = registry.get(self.kind, "", name) else {
            return Ok(None);
        };
        let stored = object::parse(&entry)?;
        if stored["metadata"].has("deletionTimestamp") {
            return Ok(None);
        }

        let expiry = expiry(&stored);
        if expiry.is_some_and(|expiry| expiry <= now) {
            let options = DeleteOptions {
                revision: entry.revision.to_string(),
                ..DeleteOptions::default()
            };
            registry
                .delete(
                    WriteRequest::housekeeping("delete", self.kind, "", name),
                    &options,
                )
                .await?;
            return Ok(None);
        }

        if awaits_signature(&stored) {
            // The stored resourceVersion makes the write fail if another server was first.
            let mut new = stored;
            match self.sign(&new["spec"]) {
                Ok(pem) => new["status"]["certificate"] = STANDARD.encode(pem).into(),
                Err(why) => {
                    let failed = json!({"type": "Failed", "status": "True", "reason": "SignerValidationFailure", "message": why});
                    new["status"]["conditions"] =
                        [new["status"].list("conditions"), &[failed]].concat().into();
                }
            }
            let request = WriteRequest {
                subresource: "status".to_string(),
                ..WriteRequest::internal("update", self.kind, "", name)
            };
            registry.modify(request, |_| Ok(new.clone())).await?;
        }
        Ok(expiry)
    }

    fn sign(&self, spec: &Value) -> Result<String, String> {
        let usages: Vec<&str> = spec.list("usages").iter().filter_map(Value::as_str).collect();
        let allowed = ["client auth", "digital signature", "key encipherment"];
        if let Some(usage) = usages.iter().find(|usage| !allowed.contains(usage)) {
            return Err(format!("invalid usage for client certificate: {usage}"));
        }
        if !usages.contains(&"client auth") {
            return Err("missing required usage for client certificate: client auth".to_string());
        }

        // Admission has checked this too, but a restored datastore has not passed it.
        let request = SigningRequest::decode(spec.text("request"))?;
        if let Some(group) = request
            .groups()?
            .iter()
            .find(|group| auth::is_reserved_group(group))
        {
            return Err(format!("the group {group} is not allowed"));
        }

        let terms = Terms {
            signs: usages.contains(&"digital signature"),
            enciphers: usages.contains(&"key encipherment"),
            lifetime: spec["expirationSeconds"].as_i64(),
            after: self
                .server
                .tokens
                .revoked_until(CertificateSubject::User(request.user())),
        };
        let signed = self.server.authority.sign_request(&request, terms);
        signed.map_err(|error| format!("{error:#}"))
    }
}

fn awaits_signature(request: &Value) -> bool {
    let status = &request["status"];
    let has = |type_: &str| {
        status
            .list("conditions")
            .iter()
            .any(|condition| condition["type"] == type_)
    };
    request["spec"]["signerName"] == CLIENT_SIGNER
        && status.text("certificate").is_empty()
        && has("Approved")
        && !has("Failed")
}

/// When a request is deleted, as Unix time in seconds. One that has only conditions of other types is kept.
fn expiry(request: &Value) -> Option<i64> {
    let after = |time: &str, ttl: i64| Some(time.parse::<Timestamp>().ok()?.as_second() + ttl);
    let (conditions, certificate) = (
        request["status"].list("conditions"),
        request["status"].text("certificate"),
    );
    if conditions.is_empty() {
        return after(meta_text(request, "creationTimestamp"), WAITING_TTL);
    }

    let of_condition = |condition: &Value| {
        let updated = condition.text("lastUpdateTime");
        match condition.text("type") {
            "Approved" if certificate.is_empty() => after(updated, WAITING_TTL),
            "Approved" => after(updated, FINISHED_TTL)
                .into_iter()
                .chain(pki::expiry_of_chain(certificate))
                .min(),
            "Denied" | "Failed" => after(updated, FINISHED_TTL),
            _ => None,
        }
    };
    conditions.iter().filter_map(of_condition).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_expire_as_in_kubernetes() {
        let of = |types: &[&str], certificate: &str| {
            let conditions = types
                .iter()
                .map(|type_| json!({"type": type_, "lastUpdateTime": "1970-01-01T00:00:10Z"}));
            let status = json!({"conditions": conditions.collect::<Value>(), "certificate": certificate});
            expiry(&json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:01Z"}, "status": status}))
        };
        assert_eq!(of(&[], ""), Some(86_401));
        assert_eq!(of(&["Approved"], ""), Some(86_410));
        assert_eq!(of(&["Approved"], "YQ=="), Some(3610));
        assert_eq!(of(&["Approved", "Failed"], ""), Some(3610));
        assert_eq!(of(&["Denied"], ""), Some(3610));
        assert_eq!(of(&["Reviewed"], ""), None);
    }
}
