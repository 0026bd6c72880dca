//! Parses a request's path into its verb, kind, namespace and name.

use axum::extract::FromRequestParts;
use http::Method;
use http::request::Parts;
use percent_encoding::percent_decode_str;
use svcnet_api::{ApiError, Kind};

use super::errors::not_found;
use super::{ErrorResponse, Query};
use crate::auth::{Attributes, PROXY};
use crate::object::{Subresource, Verb};

/// The objects of a request, and what it does to them (k8s.io/apiserver, pkg/endpoints/request).
#[derive(Debug, Clone)]
pub(crate) struct RequestInfo {
    pub(crate) verb: Verb,
    pub(crate) kind: &'static Kind,
    /// Empty for kinds without a namespace, and for all namespaces.
    pub(crate) namespace: String,
    /// Empty for a collection.
    pub(crate) name: String,
    pub(crate) subresource: Subresource,
    /// Whether a kubelet sent the request. Kubelets start every Pod of their node that they see.
    pub(crate) is_from_kubelet: bool,
}

/// Set by the authentication layer, which parses the path.
impl<S: Sync> FromRequestParts<S> for RequestInfo {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ErrorResponse> {
        parts
            .extensions
            .get::<Self>()
            .cloned()
            .ok_or_else(|| not_found().into())
    }
}

impl RequestInfo {
    pub(crate) fn attributes(&self) -> Attributes<'_> {
        // As in kube-apiserver, the RoleBindings of a namespace apply to the Namespace itself.
        let is_namespace = self.kind.group.is_empty() && self.kind.plural == "namespaces";
        let namespace = if is_namespace { &self.name } else { &self.namespace };
        Attributes::of(self.verb.as_str(), self.kind, namespace, &self.name)
            .with_subresource(self.subresource.as_str())
    }

    fn set_verb(&mut self, method: &Method, query: &Query) {
        let has_name = !self.name.is_empty();
        self.verb = match *method {
            Method::GET | Method::HEAD if has_name => Verb::Get,
            Method::GET | Method::HEAD if query.flag("watch") => Verb::Watch,
            Method::GET | Method::HEAD => Verb::List,
            Method::POST if !has_name || !self.subresource.is_none() => Verb::Create,
            Method::PUT if has_name => Verb::Update,
            Method::PATCH if has_name => Verb::Patch,
            Method::DELETE if has_name => Verb::Delete,
            Method::DELETE => Verb::DeleteCollection,
            Method::OPTIONS if self.subresource == Subresource::Proxy => Verb::Options,
            _ => Verb::Unsupported,
        };
    }
}

/// Splits a proxy path into the path of the subresource `proxy` and the remainder, which belongs to the pod
/// or node and may have any form.
pub(crate) fn split_proxy_path(path: &str) -> Option<(&str, Option<&str>)> {
    let head: Vec<&str> = path.splitn(9, '/').take(8).collect();
    let parts = match head[..] {
        ["", "api", _, "namespaces", _, _, _, PROXY] => 8,
        ["", "api", _, plural, _, PROXY, ..] if plural != "namespaces" => 6,
        _ => return None,
    };
    let length = head[..parts].iter().map(|part| part.len()).sum::<usize>() + parts - 1;
    Some((&path[..length], path[length..].strip_prefix('/')))
}

/// Finds a kind by group, version and plural.
type Lookup<'a> = &'a dyn Fn(&str, &str, &str) -> Option<&'static Kind>;

/// Like [`parse_with`], for the built-in kinds.
#[cfg(any(test, fuzzing))]
pub(crate) fn parse(method: &Method, path: &str, query: &mut Query) -> Result<Option<RequestInfo>, ApiError> {
    parse_with(&svcnet_api::registry::by_resource, method, path, query)
}

/// Parses a resource request. Returns `None` for non-resource paths.
///
/// Deprecated watches (`/api/v1/watch/services`) become lists with the parameter `watch`, and a field
/// selector if they specify an object (apiserver, pkg/endpoints/handlers/get.go, ListResource).
pub(crate) fn parse_with(
    by_resource: Lookup<'_>,
    method: &Method,
    path: &str,
    query: &mut Query,
) -> Result<Option<RequestInfo>, ApiError> {
    let path = split_proxy_path(path).map_or(path, |(path, _)| path);
    let segments = segments(path).unwrap_or_default();
    let parts: Vec<&str> = segments.iter().map(String::as_str).collect();

    let (group, version, rest) = match parts[..] {
        ["api", version, ref rest @ ..] => ("", version, rest),
        ["apis", group, version, ref rest @ ..] => (group, version, rest),
        _ => return Ok(None),
    };

    let ["watch", ref watched @ ..] = *rest else {
        let mut info = resource(by_resource, group, version, rest);
        if let Some(info) = &mut info {
            info.set_verb(method, query);
        }
        return Ok(info);
    };

    let info = resource(by_resource, group, version, watched).filter(|info| info.subresource.is_none());
    let Some(mut info) = info else {
        return Ok(None);
    };
    if !matches!(*method, Method::GET | Method::HEAD) {
        return Ok(Some(info));
    }

    query.set("watch", "1");
    if !info.name.is_empty() {
        let name_selector = format!("metadata.name={}", info.name);
        if query
            .get("fieldSelector")
            .is_some_and(|given| given != name_selector)
        {
            let why = "fieldSelector metadata.name doesn't match requested name";
            return Err(ApiError::bad_request(why));
        }
        query.set("fieldSelector", &name_selector);
        info.name.clear();
    }

    info.set_verb(method, query);
    Ok(Some(info))
}

/// The decoded segments of a path. Store keys are built from them, so this returns `None` if a segment would
/// allow path traversal.
fn segments(path: &str) -> Option<Vec<String>> {
    let mut segments = Vec::new();
    for segment in path.trim_matches('/').split('/') {
        let segment = percent_decode_str(segment).decode_utf8().ok()?;
        if segment.contains(['/', '\0']) || segment == ".." {
            return None;
        }
        segments.push(segment.into_owned());
    }
    Some(segments)
}

fn resource(by_resource: Lookup<'_>, group: &str, version: &str, rest: &[&str]) -> Option<RequestInfo> {
    // `services//status` is not the status of all Services.
    if rest.contains(&"") {
        return None;
    }

    let (namespace, rest) = match *rest {
        // `/namespaces/x/status` belongs to the Namespace itself, unless the name of a kind follows.
        ["namespaces", namespace, plural, ref more @ ..]
            if by_resource(group, version, plural).is_some_and(|k| k.namespaced) =>
        {
            let mut all = vec![plural];
            all.extend_from_slice(more);
            (namespace, all)
        }
        _ => ("", rest.to_vec()),
    };

    let (plural, name, subresource) = match rest[..] {
        [plural] => (plural, "", ""),
        [plural, name] => (plural, name, ""),
        [plural, name, subresource] => (plural, name, subresource),
        _ => return None,
    };
    let kind = by_resource(group, version, plural)?;
    if kind.namespaced && namespace.is_empty() && !name.is_empty() {
        return None;
    }

    Some(RequestInfo {
        verb: Verb::Unsupported,
        kind,
        namespace: namespace.to_string(),
        name: name.to_string(),
        subresource: Subresource::from_name(subresource),
        is_from_kubelet: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The attributes of a request, and the field selector that its path implies.
    #[derive(Debug, PartialEq)]
    struct Parsed {
        verb: Verb,
        plural: &'static str,
        namespace: String,
        name: String,
        subresource: Subresource,
        field_selector: Option<String>,
    }

    impl Parsed {
        fn of(path: &str) -> Option<Self> {
            let mut query = Query::default();
            let info = parse(&Method::GET, path, &mut query).unwrap()?;
            Some(Self {
                verb: info.verb,
                plural: info.kind.plural,
                namespace: info.namespace,
                name: info.name,
                subresource: info.subresource,
                field_selector: query.get("fieldSelector").map(str::to_string),
            })
        }

        fn in_namespace(mut self, namespace: &str) -> Self {
            self.namespace = namespace.to_string();
            self
        }

        fn with_subresource(mut self, subresource: Subresource) -> Self {
            self.subresource = subresource;
            self
        }

        fn with_selector(mut self, selector: &str) -> Self {
            self.field_selector = Some(selector.to_string());
            self
        }
    }

    fn list(plural: &'static str) -> Parsed {
        Parsed {
            verb: Verb::List,
            plural,
            namespace: String::new(),
            name: String::new(),
            subresource: Subresource::None,
            field_selector: None,
        }
    }

    fn get(plural: &'static str, name: &str) -> Parsed {
        Parsed {
            verb: Verb::Get,
            name: name.to_string(),
            ..list(plural)
        }
    }

    fn watch(plural: &'static str) -> Parsed {
        Parsed {
            verb: Verb::Watch,
            ..list(plural)
        }
    }

    #[test]
    fn paths_lead_to_objects() {
        for (path, expected) in [
            ("/api/v1/services", list("services")),
            (
                "/api/v1/namespaces/default/services",
                list("services").in_namespace("default"),
            ),
            (
                "/api/v1/namespaces/default/services/web/status",
                get("services", "web")
                    .in_namespace("default")
                    .with_subresource(Subresource::Status),
            ),
            ("/api/v1/namespaces", list("namespaces")),
            ("/api/v1/namespaces/default", get("namespaces", "default")),
            (
                "/api/v1/namespaces/default/finalize",
                get("namespaces", "default").with_subresource(Subresource::Finalize),
            ),
            (
                "/api/v1/namespaces/services/services",
                list("services").in_namespace("services"),
            ),
            ("/api/v1/nodes/n1", get("nodes", "n1")),
            ("/api/v1/watch/services", watch("services")),
            ("/api/v1/watch/namespaces", watch("namespaces")),
            (
                "/api/v1/watch/namespaces/a",
                watch("namespaces").with_selector("metadata.name=a"),
            ),
            (
                "/api/v1/watch/namespaces/a/services",
                watch("services").in_namespace("a"),
            ),
            (
                "/api/v1/watch/namespaces/a/services/web",
                watch("services")
                    .in_namespace("a")
                    .with_selector("metadata.name=web"),
            ),
            (
                "/apis/discovery.k8s.io/v1/watch/endpointslices",
                watch("endpointslices"),
            ),
            (
                "/api/v1/namespaces/default/gadgets",
                get("namespaces", "default").with_subresource(Subresource::from_name("gadgets")),
            ),
            (
                "/api/v1/namespaces/a/services/https%3Aweb:443/proxy/x//../%2F/",
                get("services", "https:web:443")
                    .in_namespace("a")
                    .with_subresource(Subresource::Proxy),
            ),
            (
                "/api/v1/namespaces/a/pods/p/proxy",
                get("pods", "p")
                    .in_namespace("a")
                    .with_subresource(Subresource::Proxy),
            ),
            (
                "/api/v1/nodes/n1/proxy/stats//summary",
                get("nodes", "n1").with_subresource(Subresource::Proxy),
            ),
        ] {
            assert_eq!(Parsed::of(path), Some(expected), "{path}");
        }

        for path in [
            "/",
            "/version",
            "/api",
            "/api/v1",
            "/apis/discovery.k8s.io/v1/",
            "/api/v1/services/web",
            "/api/v1/watch",
            "/api/v1/watch/namespaces/a/services/web/status",
            "/api/v1/gadgets",
            "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
            "/api/v1/namespaces/a%2Fb/services/x",
            "/api/v1/namespaces//services",
            "/api/v1/namespaces/default/services//status",
            "/api/v1/namespaces/a/services/%ff",
        ] {
            assert_eq!(Parsed::of(path), None, "{path}");
        }
    }

    #[test]
    fn the_path_of_a_pod_stays_as_it_is() {
        let service = "/api/v1/namespaces/a/services/web:80/proxy";
        assert_eq!(split_proxy_path(service), Some((service, None)));
        assert_eq!(
            split_proxy_path(&format!("{service}/")),
            Some((service, Some("")))
        );
        assert_eq!(
            split_proxy_path(&format!("{service}/a//b/")),
            Some((service, Some("a//b/")))
        );
        assert_eq!(split_proxy_path("/api/v1/namespaces/a/services/proxy"), None);

        let kubelet = "/api/v1/nodes/n1:10250/proxy";
        assert_eq!(split_proxy_path(kubelet), Some((kubelet, None)));
        assert_eq!(
            split_proxy_path(&format!("{kubelet}/logs/a//")),
            Some((kubelet, Some("logs/a//")))
        );
        assert_eq!(split_proxy_path("/api/v1/namespaces/a/proxy/x"), None);
    }

    fn parse_watch(query: &str) -> Result<Option<RequestInfo>, ApiError> {
        let path = "/api/v1/watch/namespaces/a/services/web";
        parse(&Method::GET, path, &mut Query::parse(Some(query)))
    }

    #[test]
    fn deprecated_watches_cannot_select_another_name() {
        assert!(parse_watch("watch=false&fieldSelector=metadata.name%3Dweb").is_ok());
        assert!(parse_watch("fieldSelector=metadata.name%3Dother").is_err());
    }

    proptest::proptest! {
        /// No path yields names that allow path traversal in a store key.
        #[test]
        fn hostile_paths_do_no_harm(rest in "[a-z/%.0-9]{0,40}", any in ".{0,40}") {
            for path in [format!("/api/v1/namespaces/{rest}"), format!("/apis/{any}"), any] {
                if let Ok(Some(info)) = parse(&Method::GET, &path, &mut Query::default()) {
                    let parts = [info.namespace.as_str(), &info.name, info.subresource.as_str()];
                    proptest::prop_assert!(parts.iter().all(|p| !p.contains('/') && !p.contains('\0')));
                }
            }
        }
    }
}
