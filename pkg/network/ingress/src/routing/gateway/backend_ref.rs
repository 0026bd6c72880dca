//! The backend references of rules, and per-backend filters.

use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use http::{HeaderName, header};
use serde_json::Value;
use svcnet_api::Fields;
use svcnet_api::read::gateway as read;
use svcnet_api::types::ObjectKey;

use super::cors::Cors;
use super::fields::OptionalFields as _;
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
        let backend = read::BackendRef::new(backend, own_namespace);
        let target = backend.target;

        Self {
            service: if target.is("", "Service") {
                Ok(target.key())
            } else {
                Err(format!("{}.{}", target.kind, target.group))
            },
            port: backend.port,
            weight: backend.weight,
            changes: None,
        }
    }

    pub fn mirrors(&self) -> &[MirrorRef] {
        self.changes.as_ref().map_or(&[], |changes| &changes.mirrors)
    }

    /// Parses the filters of this backend. `prefix` is the rule's matched prefix, and `namespace` is the
    /// route's namespace.
    pub(crate) fn read_filters(&mut self, backend: &Value, prefix: &str, namespace: &str) -> Result<()> {
        let mut changes = HeaderChanges::default();
        for filter in backend.list("filters") {
            if changes.read(filter)? {
                continue;
            }

            match filter.text("type") {
                "RequestRedirect" => {
                    changes.redirect = Some(Redirect::of(filter.child("requestRedirect"), prefix)?);
                }
                "URLRewrite" => {
                    let rewrite = filter.child("urlRewrite");
                    changes.rewrite = PathChange::of(rewrite.child("path"), prefix);
                    if let Some(host) = rewrite.optional_text("hostname") {
                        changes.request.push(HeaderChange {
                            name: header::HOST,
                            action: HeaderAction::Set(Template::literal(host)),
                        });
                    }
                }
                "RequestMirror" => changes
                    .mirrors
                    .push(MirrorRef::of(filter.child("requestMirror"), namespace)),
                "CORS" => changes.cors = Some(Cors::of(filter.child("cors"))?),
                other => bail!("the filter {other} is not supported"),
            }
        }

        self.changes = if changes == HeaderChanges::default() {
            None
        } else {
            Some(Arc::new(changes))
        };
        Ok(())
    }
}

impl MirrorRef {
    pub(crate) fn of(given: &Value, own_namespace: &str) -> Self {
        let fraction = given.child("fraction");
        let share = match (given.optional_f64("percent"), fraction.optional_f64("numerator")) {
            (Some(percent), _) => percent / 100.0,
            (None, Some(numerator)) => numerator / fraction.optional_f64("denominator").unwrap_or(100.0),
            (None, None) => 1.0,
        };

        Self {
            backend: BackendRef::of(given.child("backendRef"), own_namespace),
            share,
        }
    }
}

impl HeaderChanges {
    /// Parses a filter if it is a header modifier, and returns whether it is one.
    pub(crate) fn read(&mut self, filter: &Value) -> Result<bool> {
        match filter.text("type") {
            "RequestHeaderModifier" => self.request = header_changes(filter.child("requestHeaderModifier"))?,
            "ResponseHeaderModifier" => {
                self.response = header_changes(filter.child("responseHeaderModifier"))?
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn header_changes(modifier: &Value) -> Result<Vec<HeaderChange>> {
    let mut changes = Vec::new();
    for header in modifier.list("set") {
        changes.push(HeaderChange {
            name: header_name(header.text("name"))?,
            action: HeaderAction::Set(Template::literal(header.text("value"))),
        });
    }

    for header in modifier.list("add") {
        changes.push(HeaderChange {
            name: header_name(header.text("name"))?,
            action: HeaderAction::Add(Template::literal(header.text("value"))),
        });
    }

    for header in modifier.list("remove").iter().filter_map(Value::as_str) {
        changes.push(HeaderChange {
            name: header_name(header)?,
            action: HeaderAction::Remove,
        });
    }

    Ok(changes)
}

pub(super) fn header_name(text: &str) -> Result<HeaderName> {
    text.parse()
        .map_err(|_| anyhow!("{text:?} is not a valid header name"))
}
