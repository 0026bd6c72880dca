//! Describes a request as kube-apiserver's metrics do (k8s.io/apiserver, pkg/endpoints/metrics).

use std::time::Instant;

use axum::extract::Request;
use axum::response::Response;
use http::Method;
use http::header::CONTENT_TYPE;
use jiff::Timestamp;
use svcnet_api::Kind;

use crate::handlers::reviews::Review;
use crate::handlers::verbs;
use crate::http::measurements::{Labels, Sample, Verb};
use crate::http::response::ResponseInfo;
use crate::http::{Connection, Query, RequestInfo};
use crate::object;

/// The non-resource paths that are reported in the label `subresource`.
const PATHS: [&str; 7] = [
    "/healthz",
    "/livez",
    "/metrics",
    "/openapi/v2",
    "/openapi/v3",
    "/readyz",
    "/version",
];

pub(in crate::handlers) fn of_request(
    request: &Request,
    info: Option<&RequestInfo>,
    query: &Query,
) -> Labels {
    let verb = verb_of_method(request);
    let is_dry_run = verb != Verb::Get && query.get("dryRun") == Some("All");
    let path = request.uri().path();

    if let Some(info) = info {
        return of_objects(info, verb, is_dry_run);
    }
    if let Some((review, _)) = Review::at(path) {
        return Labels {
            version: review.version,
            ..of_kind(review.kind, verb, "resource")
        };
    }

    let known = PATHS.into_iter().find(|known| path.starts_with(known));
    Labels {
        verb,
        subresource: known.unwrap_or_default(),
        ..Labels::default()
    }
}

fn verb_of_method(request: &Request) -> Verb {
    let media = request.headers().get(CONTENT_TYPE);
    let is_apply = media.is_some_and(|media| media.as_bytes().starts_with(b"application/apply-patch+"));
    match *request.method() {
        Method::GET | Method::HEAD => Verb::Get,
        Method::POST => Verb::Post,
        Method::PUT => Verb::Put,
        Method::PATCH if is_apply => Verb::Apply,
        Method::PATCH => Verb::Patch,
        Method::DELETE => Verb::Delete,
        _ => Verb::Other,
    }
}

fn of_objects(info: &RequestInfo, method: Verb, is_dry_run: bool) -> Labels {
    let subresource = match verbs::subresources(info.kind).find(|(known, _)| **known == info.subresource) {
        Some((known, _)) => known.as_str(),
        None if info.subresource.is_none() => "",
        None => {
            return Labels {
                verb: method,
                ..Labels::default()
            };
        }
    };

    let verb = match info.verb {
        _ if info.subresource.is_long_running() => Verb::Connect,
        object::Verb::List => Verb::List,
        object::Verb::Watch => Verb::Watch,
        _ => method,
    };

    let scope = if !info.name.is_empty() || info.verb == object::Verb::Create {
        "resource"
    } else if info.namespace.is_empty() {
        "cluster"
    } else {
        "namespace"
    };
    Labels {
        subresource,
        // The parameters of a proxied request belong to the pod.
        is_dry_run: is_dry_run && verb != Verb::Connect,
        ..of_kind(info.kind, verb, scope)
    }
}

fn of_kind(kind: &Kind, verb: Verb, scope: &'static str) -> Labels {
    Labels {
        verb,
        resource: kind.plural,
        group: kind.group,
        version: kind.version,
        scope,
        is_custom: kind.defined.is_some(),
        ..Labels::default()
    }
}

pub(in crate::handlers) fn sample(response: &Response, started: Instant, connection: &Connection) -> Sample {
    let info = response.extensions().get::<ResponseInfo>();
    Sample {
        status: response.status(),
        duration: started.elapsed(),
        webhook_duration: info.map(|info| info.webhook_duration).unwrap_or_default(),
        certificate_lifetime: connection
            .expires_at
            .map(|expires_at| expires_at - Timestamp::now().as_second()),
    }
}
