//! The backend references of rules, and per-backend filters.

use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use http::{HeaderName, header};
use serde_json::Value;
use svcnet_model::Fields;
use svcnet_model::read::gateway as read;
use svcnet_model::types::ObjectKey;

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

/// A filter of a rule or of a backend reference.
pub(crate) enum Filter {
    RequestHeaders(Vec<HeaderChange>),
    ResponseHeaders(Vec<HeaderChange>),
    Redirect(Redirect),
    Rewrite {
        host: Option<Template>,
        path: Option<PathChange>,
    },
    Mirror(MirrorRef),
    Cors(Cors),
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
            match Filter::parse(filter, prefix, namespace)? {
                Filter::RequestHeaders(headers) => changes.request = headers,
                Filter::ResponseHeaders(headers) => changes.response = headers,
                Filter::Redirect(redirect) => changes.redirect = Some(redirect),
                Filter::Rewrite { host, path } => {
                    changes.rewrite = path;
                    if let Some(host) = host {
                        changes.request.push(HeaderChange {
                            name: header::HOST,
                            action: HeaderAction::Set(host),
                        });
                    }
                }
                Filter::Mirror(mirror) => changes.mirrors.push(mirror),
                Filter::Cors(cors) => changes.cors = Some(cors),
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
    pub(crate) fn of(spec: &Value, own_namespace: &str) -> Self {
        let fraction = spec.child("fraction");
        let share = match (spec.optional_f64("percent"), fraction.optional_f64("numerator")) {
            (Some(percent), _) => percent / 100.0,
            (None, Some(numerator)) => numerator / fraction.optional_f64("denominator").unwrap_or(100.0),
            (None, None) => 1.0,
        };

        Self {
            backend: BackendRef::of(spec.child("backendRef"), own_namespace),
            share,
        }
    }
}

impl Filter {
    /// Parses a filter. `prefix` is the rule's matched prefix, and `namespace` is the route's namespace.
    pub(crate) fn parse(filter: &Value, prefix: &str, namespace: &str) -> Result<Self> {
        Ok(match filter.text("type") {
            "RequestHeaderModifier" => {
                Self::RequestHeaders(header_changes(filter.child("requestHeaderModifier"))?)
            }
            "ResponseHeaderModifier" => {
                Self::ResponseHeaders(header_changes(filter.child("responseHeaderModifier"))?)
            }
            "RequestRedirect" => Self::Redirect(Redirect::of(filter.child("requestRedirect"), prefix)?),
            "URLRewrite" => {
                let rewrite = filter.child("urlRewrite");
                Self::Rewrite {
                    host: rewrite.optional_text("hostname").map(Template::literal),
                    path: PathChange::of(rewrite.child("path"), prefix),
                }
            }
            "RequestMirror" => Self::Mirror(MirrorRef::of(filter.child("requestMirror"), namespace)),
            "CORS" => Self::Cors(Cors::of(filter.child("cors"))?),
            other => bail!("the filter {other} is not supported"),
        })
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
