//! Secrets of type `kubernetes.io/service-account-token`. Each is populated with a long-lived token for
//! clients outside the cluster, and is deleted with its ServiceAccount (Kubernetes,
//! pkg/controller/serviceaccount/tokens_controller.go).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use svcnet_api::registry::by_resource;
use svcnet_api::types::ObjectKey;
use svcnet_api::{ApiError, Fields as _, Kind, Reason};
use svcnet_runtime::await_or_pending;
use svcnet_runtime::backoff::Backoff;
use svcnet_store::{Pending, Range, WatchError};
use tokio::time::{Instant, sleep_until};

use crate::handlers::accounts;
use crate::object::{self, Verb, meta_text};
use crate::reconcile::is_race;
use crate::registry::{DeleteOptions, WriteRequest};
use crate::server::Server;

const TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// Delay before a failed write is retried, and before an edit is reverted. The latter bounds the writes if
/// another client or server insists on a different CA.
const DELAY: Duration = Duration::from_secs(5);

/// Fills in tokens until shutdown.
pub(crate) async fn run(server: Arc<Server>) {
    let Some(secrets) = by_resource("", "v1", "secrets") else {
        return;
    };
    let Some(accounts) = by_resource("", "v1", "serviceaccounts") else {
        return;
    };

    let mut tokens = TokenSecrets {
        server: &server,
        secrets,
        accounts,
        deferred: BTreeSet::new(),
        deadline: None,
        failures: Backoff::default(),
    };
    server.shutdown.run_until_cancelled(tokens.follow()).await;
}

struct TokenSecrets<'a> {
    server: &'a Server,
    secrets: &'static Kind,
    accounts: &'static Kind,
    /// The Secrets whose operations run at the deadline.
    deferred: BTreeSet<(ObjectKey, Operation)>,
    deadline: Option<Instant>,
    /// The failures that have been logged.
    failures: Backoff,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Populate,
    Delete {
        uid: String,
    },
    /// Removes a deleted Secret from the `secrets` of its account, where it would allow another of that name.
    Unlist {
        account: String,
    },
}

impl TokenSecrets<'_> {
    async fn follow(&mut self) {
        let registry = &self.server.registry;
        let secrets = registry.collection(self.secrets);
        let accounts = registry.collection(self.accounts);

        loop {
            let Ok(snapshot) = registry.store.list(secrets, &Range::default(), None) else {
                return;
            };
            for (_, entry) in snapshot.entries {
                if let Some(secret) = parse_token_secret(&entry.value) {
                    self.attempt(key_of(&secret), Operation::Populate).await;
                }
            }

            let Ok(mut secrets) = registry.store.watch(secrets, snapshot.revision) else {
                continue;
            };
            let Ok(mut accounts) = registry.store.watch(accounts, snapshot.revision) else {
                continue;
            };

            loop {
                let result = tokio::select! {
                    changes = secrets.next() => self.secrets_changed(changes).await,
                    changes = accounts.next() => self.accounts_changed(changes).await,
                    () = await_or_pending(self.deadline.map(sleep_until)) => {
                        self.attempt_deferred().await;
                        Ok(())
                    }
                };
                match result {
                    Ok(()) => {}
                    Err(WatchError::Compacted(_)) => break,
                    Err(WatchError::Closed) => return,
                }
            }
        }
    }

    async fn secrets_changed(&mut self, changes: Result<Pending, WatchError>) -> Result<(), WatchError> {
        for event in changes?.events {
            let Some(secret) = parse_token_secret(&event.value) else {
                continue;
            };

            let key = key_of(&secret);
            if event.deleted {
                if let Some(account) = self.account_of(&secret) {
                    let account = meta_text(&account, "name").to_string();
                    self.attempt(key, Operation::Unlist { account }).await;
                }
            } else if event.previous.is_none() || secret["data"].text("token").is_empty() {
                self.attempt(key, Operation::Populate).await;
            } else if !self.is_populated(&secret) {
                self.defer(key, Operation::Populate);
            }
        }
        Ok(())
    }

    async fn accounts_changed(&mut self, changes: Result<Pending, WatchError>) -> Result<(), WatchError> {
        let registry = &self.server.registry;
        for event in changes?.events {
            if !event.deleted && event.previous.is_some() {
                continue;
            }

            let account: Value = serde_json::from_slice(&event.value).unwrap_or_default();
            for entry in registry.entries(self.secrets, Some(event.namespace())) {
                let Some(secret) = parse_token_secret(&entry.value) else {
                    continue;
                };

                if !event.deleted {
                    self.attempt(key_of(&secret), Operation::Populate).await;
                } else if secret["metadata"]["annotations"][ACCOUNT_UID] == meta_text(&account, "uid") {
                    let uid = meta_text(&secret, "uid").to_string();
                    self.attempt(key_of(&secret), Operation::Delete { uid }).await;
                }
            }
        }
        Ok(())
    }

    fn defer(&mut self, key: ObjectKey, operation: Operation) {
        self.deferred.insert((key, operation));
        self.deadline.get_or_insert_with(|| Instant::now() + DELAY);
    }

    async fn attempt_deferred(&mut self) {
        self.deadline = None;
        for (key, operation) in std::mem::take(&mut self.deferred) {
            self.attempt(key, operation).await;
        }
        if self.deferred.is_empty() && self.failures.reset() {
            tracing::info!("all ServiceAccount token Secrets are up to date again");
        }
    }

    async fn attempt(&mut self, key: ObjectKey, operation: Operation) {
        let result = match &operation {
            Operation::Populate => self.populate(&key).await,
            Operation::Delete { uid } => self.delete(&key, uid).await,
            Operation::Unlist { account } => self.unlist(&key, account).await,
        };
        let Some(error) = result.err().filter(|error| !is_race(error)) else {
            return;
        };

        if self.failures.should_log(&error.message) {
            tracing::warn!(
                object.kind = "Secret", object.ns = key.namespace, object.name = key.name, reason = %error,
                "cannot update a ServiceAccount token Secret"
            );
        }
        // An immutable Secret stays so.
        if operation != Operation::Populate || error.reason != Reason::Invalid {
            self.defer(key, operation);
        }
    }

    /// The ServiceAccount that a Secret names, unless the Secret belongs to an earlier one of that name.
    fn account_of(&self, secret: &Value) -> Option<Value> {
        let annotations = &secret["metadata"]["annotations"];
        let namespace = meta_text(secret, "namespace");
        let entry = self
            .server
            .registry
            .get(self.accounts, namespace, annotations.text(ACCOUNT))?;
        let account = object::parse(&entry).ok()?;

        let uid = annotations.text(ACCOUNT_UID);
        (uid.is_empty() || uid == meta_text(&account, "uid")).then_some(account)
    }

    fn is_populated(&self, secret: &Value) -> bool {
        let data = &secret["data"];
        !data.text("token").is_empty()
            && !data.text("namespace").is_empty()
            && data.text("ca.crt") == STANDARD.encode(self.server.authority.pem())
    }

    /// Populates a Secret whose ServiceAccount exists.
    async fn populate(&self, key: &ObjectKey) -> Result<(), ApiError> {
        let registry = &self.server.registry;
        let secret = registry
            .get(self.secrets, &key.namespace, &key.name)
            .and_then(|entry| parse_token_secret(&entry.value));
        let Some(mut secret) = secret.filter(|secret| !self.is_populated(secret)) else {
            return Ok(());
        };
        let Some(account) = self.account_of(&secret) else {
            return Ok(());
        };

        if secret["data"].text("token").is_empty() {
            let token = accounts::long_lived_token(self.server, &account, &secret)
                .ok_or_else(|| ApiError::internal("cannot sign a token"))?;
            secret["data"]["token"] = STANDARD.encode(token).into();
        }
        if secret["data"].text("namespace").is_empty() {
            secret["data"]["namespace"] = STANDARD.encode(&key.namespace).into();
        }
        secret["data"]["ca.crt"] = STANDARD.encode(self.server.authority.pem()).into();
        secret["metadata"]["annotations"][ACCOUNT_UID] = meta_text(&account, "uid").into();

        // The stored resourceVersion makes the write fail if the Secret has changed, which the watch reports.
        let request = WriteRequest::internal(Verb::Update, self.secrets, &key.namespace, &key.name);
        registry.modify(request, |_| Ok(secret.clone())).await.map(drop)
    }

    async fn delete(&self, key: &ObjectKey, uid: &str) -> Result<(), ApiError> {
        let request = WriteRequest::internal(Verb::Delete, self.secrets, &key.namespace, &key.name);
        let options = DeleteOptions {
            uid: uid.to_string(),
            ..DeleteOptions::default()
        };
        self.server.registry.delete(request, &options).await.map(drop)
    }

    async fn unlist(&self, key: &ObjectKey, account: &str) -> Result<(), ApiError> {
        let registry = &self.server.registry;
        let is_recreated = registry.get(self.secrets, &key.namespace, &key.name).is_some();
        if is_recreated {
            return Ok(());
        }

        let request = WriteRequest::internal(Verb::Update, self.accounts, &key.namespace, account);
        let unlisted = registry.modify(request, |current| {
            let mut new = current.clone();
            if let Some(secrets) = new.get_mut("secrets").and_then(Value::as_array_mut) {
                secrets.retain(|secret| secret.text("name") != key.name);
            }
            Ok(new)
        });
        unlisted.await.map(drop)
    }
}

fn key_of(secret: &Value) -> ObjectKey {
    ObjectKey::new(meta_text(secret, "namespace"), meta_text(secret, "name"))
}

/// Parses the Secret only if it is a token Secret.
fn parse_token_secret(stored: &Bytes) -> Option<Value> {
    if !stored.windows(TYPE.len()).any(|window| window == TYPE.as_bytes()) {
        return None;
    }

    let secret: Value = serde_json::from_slice(stored).ok()?;
    (secret.text("type") == TYPE).then_some(secret)
}
