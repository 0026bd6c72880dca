//! Resolves the names that users type, and suggests similar ones.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use svcnet_model::names;

use crate::cluster::{Cluster, key_of, name_of, namespace_of};
use crate::reason::{Reason, reason};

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
pub(crate) fn parse_dns_name(text: &str, domain: &str) -> Result<Option<ServiceName>, Reason> {
    let lower = text.trim_end_matches('.').to_lowercase();
    if !lower.contains('.') {
        return Ok(None);
    }

    let rest = match lower.strip_suffix(domain).and_then(|rest| rest.strip_suffix('.')) {
        // Full names have `svc` before the domain.
        Some(rest) => match rest.strip_suffix(".svc") {
            Some(rest) => rest.to_string(),
            None if rest.ends_with(".pod") => {
                let mut reason = not_in_zone(text, domain, None);
                reason.text = format!(
                    "{text} is not a name in this cluster: below pod.{domain}, a pod has its address with dashes, not its name"
                );
                return Err(reason.hint("for a stable name, use a headless Service as the pod's subdomain"));
            }
            None => return Err(not_in_zone(text, domain, with_svc(rest, domain))),
        },
        None => lower.strip_suffix(".svc").unwrap_or(&lower).to_string(),
    };

    let labels: Vec<&str> = rest.split('.').collect();
    if !labels.iter().all(|label| names::dns_label(label).is_empty()) {
        return Err(not_in_zone(text, domain, None));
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
        [service, namespace, ..] => {
            let suggestion = format!("{service}.{namespace}.svc.{domain}");
            Err(not_in_zone(text, domain, Some(suggestion)))
        }
        _ => Err(not_in_zone(text, domain, None)),
    }
}

fn not_in_zone(name: &str, domain: &str, suggestion: Option<String>) -> Reason {
    let mut reason = reason!(
        NotInZone,
        {name, domain, meant: suggestion},
        "{name} is not a name in this cluster: cluster names end in svc.{domain}"
    );
    reason.hint = suggestion.map(|suggestion| format!("did you mean {suggestion}?"));
    reason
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
pub(crate) fn similar_services(cluster: &Cluster, namespace: &str, name: &str) -> Vec<String> {
    let candidates = cluster
        .services
        .iter()
        .map(|service| candidate(&service.metadata, namespace, name));
    best_suggestions(name, candidates)
}

/// Pods and nodes with similar names.
pub(crate) fn similar_sources(cluster: &Cluster, namespace: &str, name: &str) -> Vec<String> {
    let pods = cluster
        .pods
        .iter()
        .map(|pod| candidate(&pod.metadata, namespace, name));
    let nodes = cluster.nodes.iter().map(|node| {
        let node_name = name_of(&node.metadata);
        Suggestion {
            distance: strsim::levenshtein(node_name, name),
            is_in_other_namespace: false,
            text: node_name.to_string(),
        }
    });
    best_suggestions(name, pods.chain(nodes))
}

/// A name to suggest. The best one sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Suggestion {
    /// The edit distance from the name that the user typed.
    distance: usize,
    is_in_other_namespace: bool,
    text: String,
}

fn candidate(object: &ObjectMeta, namespace: &str, name: &str) -> Suggestion {
    let is_in_other_namespace = namespace_of(object) != namespace;
    let text = if is_in_other_namespace {
        key_of(object)
    } else {
        name_of(object).to_string()
    };

    Suggestion {
        distance: strsim::levenshtein(name_of(object), name),
        is_in_other_namespace,
        text,
    }
}

fn best_suggestions(name: &str, candidates: impl Iterator<Item = Suggestion>) -> Vec<String> {
    let limit = 1 + name.chars().count() / 3;
    let mut suggestions: Vec<_> = candidates
        .filter(|candidate| candidate.distance <= limit)
        .collect();
    suggestions.sort();

    suggestions
        .into_iter()
        .take(SUGGESTIONS_MAX)
        .map(|suggestion| suggestion.text)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reason::ReasonKind;

    fn parsed(text: &str) -> Result<Option<ServiceName>, Reason> {
        parse_dns_name(text, "cluster.local")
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

    fn suggestion_for(text: &str) -> Option<String> {
        match parsed(text) {
            Err(reason) if reason.is(ReasonKind::NotInZone) => {
                reason.details["meant"].as_str().map(str::to_string)
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_wrong_name_gets_a_suggestion() {
        assert_eq!(
            suggestion_for("web.shop.cluster.local").as_deref(),
            Some("web.shop.svc.cluster.local")
        );

        assert_eq!(
            suggestion_for("web.shop.svc.cluster.locl").as_deref(),
            Some("web.shop.svc.cluster.local")
        );
        assert_eq!(suggestion_for("a..b"), None);
    }
}
