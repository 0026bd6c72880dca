//! Warnings about a written object (`Warning` headers): those of Kubernetes' strategies (WarningsOnCreate,
//! WarningsOnUpdate), and svcnet's own about fields that have no effect.

mod address;
mod fields;
mod metallb;
mod node_labels;
mod pod;
mod row;
mod scheduling;
mod secret;
mod service;
mod storage;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::HashSet;
use std::sync::LazyLock;

use bytes::Bytes;
use serde_json::Value;
use svcnet_api::meta::annotation;
use svcnet_api::{Fields as _, Kind};

use self::metallb::{of_metallb, of_peer, of_pool};
use self::pod::of_pod;
use self::secret::of_secret;
use self::service::of_service;
use super::projection::{self, Projection};
use crate::Subresource;

/// Finalizers that need no domain.
const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];
/// Labels of objects that controllers write.
const MANAGED_BY: [(&str, &str); 3] = [
    (
        "endpointslice.kubernetes.io/managed-by",
        "endpointslice-controller.k8s.io",
    ),
    (
        "endpointslice.kubernetes.io/managed-by",
        "endpointslicemirroring-controller.k8s.io",
    ),
    ("endpoints.kubernetes.io/managed-by", "endpoint-controller"),
];
/// kube-apiserver's limit on the total length of a response's warnings, in characters.
const TOTAL_CHARS_MAX: usize = 4096;
/// kube-apiserver's limit on each warning, applied if the total is too long.
const WARNING_CHARS_MAX: usize = 256;

/// The fields that the warnings about a status read.
static STATUS_FIELDS: LazyLock<Projection> =
    LazyLock::new(|| Projection::of_paths(fields::status_paths().chain(["metadata.labels"])));

/// Returns the warnings about an object as a whole.
type Rule = fn(object: &Value, is_new: bool) -> Vec<String>;

fn rule(kind: &Kind) -> Option<Rule> {
    Some(match (kind.group, kind.plural) {
        ("", "persistentvolumeclaims") => storage::of_claim,
        ("", "persistentvolumes") => storage::of_volume,
        ("", "pods") => of_pod,
        ("", "resourcequotas") => of_quota,
        ("", "secrets") => of_secret,
        ("", "services") => of_service,
        ("discovery.k8s.io", "endpointslices") => of_endpoint_slice,
        ("networking.k8s.io", "ingresses") => of_ingress,
        ("storage.k8s.io", "csidrivers") => of_csi_driver,
        ("storage.k8s.io", "csistoragecapacities") => storage::of_capacity,
        ("storage.k8s.io", "storageclasses") => storage::of_class,
        ("metallb.io", "ipaddresspools") => of_pool,
        ("metallb.io", "bgppeers") => of_peer,
        ("metallb.io", "l2advertisements" | "bgpadvertisements" | "communities") => of_metallb,
        _ => return None,
    })
}

/// The warnings after a write of an object or a subresource. A new object has no `before`.
pub fn of(kind: &Kind, subresource: &Subresource, before: Option<&Bytes>, written: &Bytes) -> Vec<String> {
    collect(kind, subresource, before, written, |_| true)
}

/// Like [`of`], for a server whose own scheduler is disabled.
pub fn with_external_scheduler(
    kind: &Kind,
    subresource: &Subresource,
    before: Option<&Bytes>,
    written: &Bytes,
) -> Vec<String> {
    collect(kind, subresource, before, written, |row| {
        !matches!(row.rule, row::Rule::NeedsKubeScheduler(..))
    })
}

fn collect(
    kind: &Kind,
    subresource: &Subresource,
    before: Option<&Bytes>,
    written: &Bytes,
    is_enabled: fn(&row::Row) -> bool,
) -> Vec<String> {
    let is_main_resource = subresource.is_none();
    let rule = if is_main_resource { rule(kind) } else { None };
    let is_custom = is_main_resource && kind.is_custom();
    let mut rows = fields::rows(kind, subresource)
        .filter(|row| is_enabled(row))
        .peekable();
    if rule.is_none() && !is_custom && rows.peek().is_none() {
        return Vec::new();
    }

    let decoded = if is_main_resource {
        projection::without_managed_fields(written)
    } else {
        STATUS_FIELDS.decode(written)
    };
    let Ok(object) = decoded else {
        return Vec::new();
    };

    // Controllers write canonical addresses.
    let labels = &object["metadata"]["labels"];
    if MANAGED_BY
        .iter()
        .any(|(label, controller)| labels[*label] == *controller)
    {
        return Vec::new();
    }

    let mut warnings = if is_custom {
        finalizers(&object)
    } else {
        Vec::new()
    };
    if let Some(rule) = rule {
        warnings.extend(rule(&object, before.is_none()));
    }

    // The previous object is parsed only if a row needs it.
    let before = LazyCell::new(|| {
        let stored = before?;
        projection::without_managed_fields(stored).ok()
    });
    for row in rows {
        warnings.extend(row.warnings(kind, || before.as_ref(), &object));
    }

    warnings
}

/// The warnings that fit into a response, without duplicates.
pub fn bounded(warnings: &[String]) -> Vec<String> {
    let mut seen = HashSet::new();
    let mut kept = Vec::new();
    for warning in warnings {
        if seen.insert(warning) {
            kept.push(warning.clone());
        }
    }

    let total: usize = kept.iter().map(|warning| warning.chars().count()).sum();
    if total <= TOTAL_CHARS_MAX {
        return kept;
    }

    let mut total = 0;
    let mut fitting = 0;
    for warning in &mut kept {
        *warning = warning.chars().take(WARNING_CHARS_MAX).collect();
        total += warning.chars().count();
        if total <= TOTAL_CHARS_MAX {
            fitting += 1;
        }
    }

    let all = kept.len();
    kept.truncate(fitting);
    if fitting < all {
        kept.push(format!("{} more warnings are not shown", all - fitting));
    }
    kept
}

/// Kubernetes accepts finalizers of custom resources without a domain, but advises against them
/// (apiextensions-apiserver, pkg/registry/customresource/strategy.go).
fn finalizers(object: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for name in object["metadata"]
        .list("finalizers")
        .iter()
        .filter_map(Value::as_str)
    {
        if !name.contains('/') && !STANDARD_FINALIZERS.contains(&name) {
            warnings.push(format!(
                "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name including a path \
                 (/) to avoid accidental conflicts with other finalizer writers"
            ));
        }
    }
    warnings
}

/// kubernetes, pkg/registry/core/resourcequota/strategy.go
fn of_quota(quota: &Value, is_new: bool) -> Vec<String> {
    if !is_new {
        return Vec::new();
    }

    let hard = svcnet_api::quota::listed(&quota["spec"], "hard");
    let mut warnings = Vec::new();
    for resource in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let mut request = hard.get_key_value(&format!("requests.{resource}"));
        if request.is_none() && matches!(resource, "cpu" | "memory") {
            request = hard.get_key_value(resource);
        }
        if let Some((name, request)) = request
            && let Some(limit) = hard.get(&format!("limits.{resource}"))
            && request.exceeds(*limit)
        {
            warnings.push(format!(
                "ResourceQuota {name} ({request}) should be less than limits.{resource} ({limit})"
            ));
        }
    }
    warnings
}

/// kubernetes, pkg/registry/storage/csidriver/strategy.go
fn of_csi_driver(driver: &Value, _is_new: bool) -> Vec<String> {
    let spec = &driver["spec"];
    if spec.list("tokenRequests").is_empty() || spec.has("serviceAccountTokenInSecrets") {
        return Vec::new();
    }

    let warning = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true \
                   to prevent possible logging of tokens in volume attributes";
    vec![warning.to_string()]
}

/// kubernetes, pkg/registry/discovery/endpointslice/strategy.go
fn of_endpoint_slice(slice: &Value, is_new: bool) -> Vec<String> {
    if !is_new || slice.text("addressType") != "FQDN" {
        return Vec::new();
    }
    vec!["spec.addressType: FQDN endpoints are deprecated".to_string()]
}

/// kubernetes, pkg/registry/networking/ingress/strategy.go
fn of_ingress(ingress: &Value, is_new: bool) -> Vec<String> {
    const CLASS: &str = "kubernetes.io/ingress.class";
    let has_class = ingress.pointer("/spec/ingressClassName").is_some();
    if !is_new || has_class || annotation(ingress, CLASS).is_none() {
        return Vec::new();
    }

    vec![format!(
        "annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"
    )]
}
