//! Resolves the names that users type, and suggests similar ones.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;
use svcnet_api::names;
use svcnet_sort::CompactSort as _;

use crate::cluster::{Cluster, key, name, namespace};
use crate::reason::Reason;

/// The maximum number of suggestions.
const SUGGESTIONS_MAX: usize = 3;

/// A DNS name, split like a pod's resolver would.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceName {
    pub(crate) namespace: String,
    pub(crate) service: String,
    /// The host name of one of its endpoints.
    pub(crate) endpoint: Option<String>,
}

/// Parses `web.shop`, `web.shop.svc`, or a full name. `None` without a dot.
pub(crate) fn of_dns(text: &str, domain: &str) -> Result<Option<ServiceName>, Reason> {
    let lower = text.trim_end_matches('.').to_lowercase();
    if !lower.contains('.') {
        return Ok(None);
    }
    let wrong = |meant: Option<String>| {
        let wrong = format!("{text} is not a name in this cluster: cluster names end in svc.{domain}");
        let mut reason = Reason::new(
            "NotInZone",
            wrong,
            json!({"name": text, "domain": domain, "meant": meant}),
        );
        reason.hint = meant.map(|meant| format!("did you mean {meant}?"));
        reason
    };
    let rest = match lower.strip_suffix(domain).and_then(|rest| rest.strip_suffix('.')) {
        // Full names have `svc` before the domain.
        Some(rest) => match rest.strip_suffix(".svc") {
            Some(rest) => rest.to_string(),
            None => return Err(wrong(with_svc(rest, domain))),
        },
        None => lower.strip_suffix(".svc").unwrap_or(&lower).to_string(),
    };
    let labels: Vec<&str> = rest.split('.').collect();
    if !labels.iter().all(|label| names::dns_label(label).is_empty()) {
        return Err(wrong(None));
    }
    match labels.as_slice() {
        [service, namespace] => Ok(Some(ServiceName {
            namespace: (*namespace).to_string(),
            service: (*service).to_string(),
            endpoint: None,
        })),
        [endpoint, service, namespace] => Ok(Some(ServiceName {
            namespace: (*namespace).to_string(),
            service: (*service).to_string(),
            endpoint: Some((*endpoint).to_string()),
        })),
        [service, namespace, ..] => Err(wrong(Some(format!("{service}.{namespace}.svc.{domain}")))),
        _ => Err(wrong(None)),
    }
}

/// The full name, if only `svc` is missing.
fn with_svc(rest: &str, domain: &str) -> Option<String> {
    let labels: Vec<&str> = rest.split('.').collect();
    match labels.as_slice() {
        [service, namespace] => Some(format!("{service}.{namespace}.svc.{domain}")),
        _ => None,
    }
}

/// Services with similar names, in this or another namespace.
pub(crate) fn services_like(cluster: &Cluster, of_namespace: &str, called: &str) -> Vec<String> {
    let candidates = cluster
        .services
        .iter()
        .map(|service| candidate(&service.metadata, of_namespace, called));
    nearest(called, candidates)
}

/// Pods and nodes with similar names.
pub(crate) fn sources_like(cluster: &Cluster, of_namespace: &str, called: &str) -> Vec<String> {
    let pods = cluster
        .pods
        .iter()
        .map(|pod| candidate(&pod.metadata, of_namespace, called));
    let nodes = cluster.nodes.iter().map(|node| {
        let there = name(&node.metadata);
        (strsim::levenshtein(there, called), 0, there.to_string())
    });
    nearest(called, pods.chain(nodes))
}

/// Returns the edit distance of the name, 1 if the namespace differs, and the name to display.
fn candidate(object: &ObjectMeta, of_namespace: &str, called: &str) -> (usize, usize, String) {
    let here = namespace(object) == of_namespace;
    let shown = if here {
        name(object).to_string()
    } else {
        key(object)
    };
    (
        strsim::levenshtein(name(object), called),
        usize::from(!here),
        shown,
    )
}

fn nearest(called: &str, candidates: impl Iterator<Item = (usize, usize, String)>) -> Vec<String> {
    let limit = 1 + called.chars().count() / 3;
    let mut near: Vec<_> = candidates.filter(|(far, _, _)| *far <= limit).collect();
    near.compact_sort();
    near.into_iter()
        .take(SUGGESTIONS_MAX)
        .map(|(_, _, shown)| shown)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Option<ServiceName>, Reason> {
        of_dns(text, "cluster.local")
    }

    #[test]
    fn names_are_resolved_with_search_domains() {
        let web = ServiceName {
            namespace: "shop".into(),
            service: "web".into(),
            endpoint: None,
        };
        for text in [
            "web.shop",
            "web.shop.svc",
            "web.shop.svc.cluster.local",
            "WEB.shop.svc.cluster.local.",
        ] {
            assert_eq!(parsed(text), Ok(Some(web.clone())), "{text}");
        }
        let first = parsed("web-0.web.shop.svc.cluster.local").unwrap().unwrap();
        assert_eq!(first.endpoint.as_deref(), Some("web-0"));
        assert_eq!(parsed("web"), Ok(None));
    }

    #[test]
    fn a_wrong_name_gets_a_suggestion() {
        let meant = |text: &str| match parsed(text) {
            Err(reason) if reason.kind == "NotInZone" => reason.details["meant"].as_str().map(str::to_string),
            other => panic!("{other:?}"),
        };
        assert_eq!(
            meant("web.shop.cluster.local").as_deref(),
            Some("web.shop.svc.cluster.local")
        );
        assert_eq!(
            meant("web.shop.svc.cluster.locl").as_deref(),
            Some("web.shop.svc.cluster.local")
        );
        assert_eq!(meant("a..b"), None);
    }
}
