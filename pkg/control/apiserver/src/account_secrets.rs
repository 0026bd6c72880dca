//! Secrets of type `kubernetes.io/service-account-token`. Each is populated with a long-lived token for
//! clients outside the cluster, and is deleted with its ServiceAccount (Kubernetes,
//! pkg/controller/serviceaccount/tokens_controller.go).

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::Value;
use svcnet_api::registry::by_resource;
use svcnet_api::{ApiError, Fields as _, Kind, Reason};
use svcnet_store::{Event, Pending, Range, WatchError};

use crate::handlers::accounts;
use crate::object::{self, Verb, meta_text};
use crate::registry::{DeleteOptions, WriteRequest};
use crate::server::Server;

const TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

/// Fills in tokens until shutdown.
pub(crate) async fn run(server: Arc<Server>) {
    let Some(secrets) = by_resource("", "v1", "secrets") else {
        return;
    };
    let Some(accounts) = by_resource("", "v1", "serviceaccounts") else {
        return;
    };

    let tokens = TokenSecrets {
        server: &server,
        secrets,
        accounts,
    };
    server.shutdown.run_until_cancelled(tokens.follow()).await;
}

struct TokenSecrets<'a> {
    server: &'a Server,
    secrets: &'static Kind,
    accounts: &'static Kind,
}

impl TokenSecrets<'_> {
    async fn follow(&self) {
        let registry = &self.server.registry;
        let secrets = registry.collection(self.secrets);
        let accounts = registry.collection(self.accounts);

        loop {
            let Ok(snapshot) = registry.store.list(secrets, &Range::default(), None) else {
                return;
            };
            for (_, entry) in snapshot.entries {
                self.populate(&entry.value).await;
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
                };
                match result {
                    Ok(()) => {}
                    Err(WatchError::Compacted(_)) => break,
                    Err(WatchError::Closed) => return,
                }
            }
        }
    }

    async fn secrets_changed(&self, changes: Result<Pending, WatchError>) -> Result<(), WatchError> {
        for event in changes?.events.iter().filter(|event| !event.deleted) {
            self.populate(&event.value).await;
        }
        Ok(())
    }

    async fn accounts_changed(&self, changes: Result<Pending, WatchError>) -> Result<(), WatchError> {
        for event in changes?.events {
            if event.deleted {
                self.delete_secrets_of(&event).await;
            } else if event.previous.is_none() {
                let secrets = self
                    .server
                    .registry
                    .entries(self.secrets, Some(event.namespace()));
                for entry in secrets {
                    self.populate(&entry.value).await;
                }
            }
        }

        Ok(())
    }

    /// Populates a Secret whose ServiceAccount exists.
    async fn populate(&self, stored: &Bytes) {
        let Some(secret) = parse_token_secret(stored) else {
            return;
        };
        if secret["data"].has("token") {
            return;
        }

        let namespace = meta_text(&secret, "namespace");
        let name = meta_text(&secret, "name");
        let annotations = &secret["metadata"]["annotations"];
        let account = self
            .server
            .registry
            .get(self.accounts, namespace, annotations.text(ACCOUNT));
        let Some(account) = account.and_then(|entry| object::parse(&entry).ok()) else {
            return;
        };

        let uid = meta_text(&account, "uid");
        let expected_uid = annotations.text(ACCOUNT_UID);
        if !expected_uid.is_empty() && expected_uid != uid {
            return;
        }
        let Some(token) = accounts::long_lived_token(self.server, &account, &secret) else {
            return;
        };

        let request = WriteRequest::internal(Verb::Update, self.secrets, namespace, name);
        let populated = self.server.registry.modify(request, |current| {
            let mut new = current.clone();
            // Another server may have populated it already.
            if !new["data"].has("token") {
                for (key, text) in [
                    ("token", token.as_str()),
                    ("namespace", namespace),
                    ("ca.crt", self.server.authority.pem()),
                ] {
                    new["data"][key] = STANDARD.encode(text).into();
                }
                new["metadata"]["annotations"][ACCOUNT_UID] = uid.into();
            }
            Ok(new)
        });
        log_failure(populated.await.map(drop), namespace, name);
    }

    async fn delete_secrets_of(&self, account: &Event) {
        let object: Value = serde_json::from_slice(&account.value).unwrap_or_default();
        let uid = meta_text(&object, "uid");
        let registry = &self.server.registry;

        for entry in registry.entries(self.secrets, Some(account.namespace())) {
            let Some(secret) = parse_token_secret(&entry.value) else {
                continue;
            };
            if secret["metadata"]["annotations"].text(ACCOUNT_UID) != uid {
                continue;
            }

            let name = meta_text(&secret, "name");
            let request = WriteRequest::internal(Verb::Delete, self.secrets, account.namespace(), name);
            let options = DeleteOptions {
                uid: meta_text(&secret, "uid").to_string(),
                ..DeleteOptions::default()
            };
            let deleted = registry.delete(request, &options).await;
            log_failure(deleted.map(drop), account.namespace(), name);
        }
    }
}

/// Parses the Secret only if it is a token Secret.
fn parse_token_secret(stored: &Bytes) -> Option<Value> {
    if !stored.windows(TYPE.len()).any(|window| window == TYPE.as_bytes()) {
        return None;
    }

    let secret: Value = serde_json::from_slice(stored).ok()?;
    (secret.text("type") == TYPE).then_some(secret)
}

fn log_failure(result: Result<(), ApiError>, namespace: &str, name: &str) {
    if let Err(error) = result
        && !matches!(error.reason, Reason::NotFound | Reason::Conflict)
    {
        tracing::warn!(
            object.kind = "Secret", object.ns = namespace, object.name = name, reason = %error,
            "cannot update a ServiceAccount token Secret"
        );
    }
}
