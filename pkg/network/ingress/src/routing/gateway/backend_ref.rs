//! The backend references of rules, and per-backend filters.

use std::sync::Arc;

use http::{HeaderName, header};
use serde_json::Value;
use svcnet_api::Fields;
use svcnet_api::types::ObjectKey;

use super::cors::Cors;
use super::redirect::{PathChange, Redirect};
use crate::routing::settings::{HeaderAction, HeaderChange};
use crate::routing::template::Template;

#[derive(Debug, Clone, PartialEq)]
pub struct BackendRef {
    /// The Service; `Err` holds any other kind, such as `Bucket.example.com`.
    pub service: Result<ObjectKey, String>,
    pub port: i32,
    pub weight: u32,
    pub changes: Option<Arc<HeaderChanges>>,
}

/// The RequestHeaderModifier and ResponseHeaderModifier filters.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HeaderChanges {
    pub request: Vec<HeaderChange>,
    pub response: Vec<HeaderChange>,
    /// A per-backend RequestRedirect filter.
    pub redirect: Option<Redirect>,
    /// A per-backend URLRewrite filter.
    pub rewrite: Option<PathChange>,
    /// The per-backend CORS and RequestMirror filters.
    pub cors: Option<Cors>,
    pub mirrors: Vec<MirrorRef>,
}

/// A RequestMirror filter.
#[derive(Debug, Clone, PartialEq)]
pub struct MirrorRef {
    pub backend: BackendRef,
    /// The fraction of requests to mirror, from 0 to 1.
    pub share: f64,
}

impl BackendRef {
    pub(crate) fn of(backend: &Value, own_namespace: &str) -> Self {
        let (group, kind) = (
            backend.text("group"),
            backend["kind"].as_str().unwrap_or("Service"),
        );
        let namespace = backend["namespace"].as_str().unwrap_or(own_namespace);
        Self {
            service: if group.is_empty() && kind == "Service" {
                Ok(ObjectKey::new(namespace, backend.text("name")))
            } else {
                Err(format!("{kind}.{group}"))
            },
            port: i32::try_from(backend.number("port")).unwrap_or_default(),
            weight: backend["weight"]
                .as_u64()
                .map_or(1, |weight| u32::try_from(weight).unwrap_or(u32::MAX)),
            changes: None,
        }
    }

    pub fn mirrors(&self) -> &[MirrorRef] {
        self.changes.as_ref().map_or(&[], |changes| &changes.mirrors)
    }

    /// Parses the filters of this backend. `prefix` is the rule's matched prefix, and `namespace` is the
    /// route's namespace.
    pub(crate) fn read_filters(
        &mut self,
        backend: &Value,
        prefix: &str,
        namespace: &str,
    ) -> Result<(), String> {
        let mut changes = HeaderChanges::default();
        for filter in backend.list("filters") {
            if changes.read(filter)? {
                continue;
            }
            match filter.text("type") {
                "RequestRedirect" => {
                    changes.redirect = Some(Redirect::of(&filter["requestRedirect"], prefix)?);
                }
                "URLRewrite" => {
                    let rewrite = &filter["urlRewrite"];
                    changes.rewrite = PathChange::of(&rewrite["path"], prefix);
                    let host = rewrite["hostname"].as_str().map(|host| HeaderChange {
                        name: header::HOST,
                        action: HeaderAction::Set(Template::literal(host)),
                    });
                    changes.request.extend(host);
                }
                "RequestMirror" => changes
                    .mirrors
                    .push(MirrorRef::of(&filter["requestMirror"], namespace)),
                "CORS" => changes.cors = Some(Cors::of(&filter["cors"])?),
                other => return Err(format!("the filter {other} is not supported")),
            }
        }
        self.changes = (changes != HeaderChanges::default()).then(|| Arc::new(changes));
        Ok(())
    }
}

impl MirrorRef {
    pub(crate) fn of(given: &Value, own_namespace: &str) -> Self {
        let fraction = &given["fraction"];
        let share = match (given["percent"].as_f64(), fraction["numerator"].as_f64()) {
            (Some(percent), _) => percent / 100.0,
            (None, Some(numerator)) => numerator / fraction["denominator"].as_f64().unwrap_or(100.0),
            (None, None) => 1.0,
        };
        Self {
            backend: BackendRef::of(&given["backendRef"], own_namespace),
            share,
        }
    }
}

impl HeaderChanges {
    /// Parses a filter if it is a header modifier, and returns whether it is one.
    pub(crate) fn read(&mut self, filter: &Value) -> Result<bool, String> {
        match filter.text("type") {
            "RequestHeaderModifier" => self.request = header_changes(&filter["requestHeaderModifier"])?,
            "ResponseHeaderModifier" => self.response = header_changes(&filter["responseHeaderModifier"])?,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn header_changes(modifier: &Value) -> Result<Vec<HeaderChange>, String> {
    let name = |name: &str| {
        let parsed = name.parse::<HeaderName>();
        parsed.map_err(|_| format!("{name:?} is not a valid header name"))
    };
    let mut changes = Vec::new();
    for (list, adds) in [("set", false), ("add", true)] {
        for header in modifier.list(list) {
            let value = Template::literal(header.text("value"));
            changes.push(HeaderChange {
                name: name(header.text("name"))?,
                action: if adds {
                    HeaderAction::Add(value)
                } else {
                    HeaderAction::Set(value)
                },
            });
        }
    }
    for header in modifier.list("remove").iter().filter_map(Value::as_str) {
        changes.push(HeaderChange {
            name: name(header)?,
            action: HeaderAction::Remove,
        });
    }
    Ok(changes)
}
