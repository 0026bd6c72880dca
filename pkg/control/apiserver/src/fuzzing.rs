//! Checks that `fuzz/` runs on arbitrary input, and the tests on the seeds of `fuzz/seeds`: input may be
//! refused but must not crash the server, and accepted input must satisfy the server's invariants.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    reason = "a violated invariant is the finding"
)]

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use http::header::{ACCEPT, ACCEPT_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};
use rcgen::CertificateSigningRequestParams;
use serde_json::{Value, json};
use svcnet_api::columns::IncludeObject;
use svcnet_api::selector::field_value;
use svcnet_api::{Fields as _, Kind, registry, schema};
use svcnet_store::{Keyring, Store};
use tokio::runtime::Runtime;
use tower::ServiceExt as _;

use crate::auth::{self, Role, User};
use crate::handlers::table;
use crate::handlers::write_options::{Options, WriteMode};
use crate::http::{Connection, Query, RequestInfo, request_info};
use crate::object::decode::{self, FieldValidation};
use crate::object::patch::{self, PatchKind};
use crate::object::{self, Verb, protobuf};
use crate::pki::{Authority, Serving, Token};
use crate::records::Records;
use crate::server::Server;
use crate::{Config, DEFAULT_CERTIFICATE_LIFETIME, IngressSecrets, Limits, bootstrap, handlers, readable};

/// Splits off the first line.
fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// The kind with that plural. Any other word selects some kind, so that no input is wasted.
fn select_kind(word: &str) -> &'static Kind {
    let named = registry::kinds().iter().find(|kind| kind.plural == word);
    let sum: usize = word.bytes().map(usize::from).sum();
    named.unwrap_or(&registry::kinds()[sum % registry::kinds().len()])
}

/// Line 1: plural of a kind, and form of the patch; line 2: the stored object in JSON; then the patch.
pub fn patch(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };

    let (head, rest) = split_line(text);
    let (current, body) = split_line(rest);
    let (kind, patch_type) = head.split_once(' ').unwrap_or((head, ""));
    let kind = select_kind(kind);
    let media = match patch_type {
        "json" => "application/json-patch+json",
        "merge" => "application/merge-patch+json",
        _ => "application/strategic-merge-patch+json",
    };
    let patch_kind = PatchKind::of(media).expect("a form that is served");

    let mut current = match serde_json::from_str::<Value>(current) {
        Ok(current) if current.is_object() => current,
        _ => json!({"metadata": {"name": "a", "labels": {"x": "y"}}, "spec": {"ports": [{"port": 80}]}}),
    };

    // Stored objects have passed these steps.
    if decode::checked(kind, None, &mut current, &[], FieldValidation::Warn).is_err() {
        return;
    }
    (kind.default)(&mut current, None);

    let Ok((patch, _)) = patch::parse(patch_kind, body.as_bytes()) else {
        return;
    };
    let Ok(mut new) = patch::apply(kind, patch_kind, &patch, &current) else {
        return;
    };
    assert!(new.is_object());

    if patch_kind == PatchKind::Json && object::check_depth(&current).is_ok() {
        object::check_depth(&new).expect("patches respect the depth limit");
    }
    if patch_kind == PatchKind::Merge {
        let again = patch::apply(kind, patch_kind, &patch, &new).expect("RFC 7396 refuses nothing");
        assert_eq!(again, new, "a merge patch that is applied twice");
    }
    if patch_kind == PatchKind::Strategic {
        let same = patch::apply(kind, patch_kind, &json!({}), &new).expect("nothing to refuse");
        assert_eq!(same, new, "an empty patch");
    }

    if decode::checked(kind, None, &mut new, &[], FieldValidation::Strict).is_ok() {
        check_write_path(kind, new, Some(&current));
    }
}

/// Line 1: plural of a kind, `json`, `yaml` or `protobuf`, and `Strict`, `Warn` or `Ignore`; then the body.
pub fn manifest(data: &[u8]) {
    let end = data.iter().position(|b| *b == b'\n').unwrap_or(data.len());
    let (head, body) = data.split_at(end);
    let head = String::from_utf8_lossy(head);
    let mut words = head.split(' ');
    let kind = select_kind(words.next().unwrap_or_default());

    let media = match words.next() {
        Some("yaml") => "application/yaml",
        Some("protobuf") => "application/vnd.kubernetes.protobuf",
        _ => "application/json",
    };
    let validation = match words.next() {
        Some("Strict") => FieldValidation::Strict,
        Some("Ignore") => FieldValidation::Ignore,
        _ => FieldValidation::Warn,
    };

    let body = body.get(1..).unwrap_or_default();
    if let Ok((object, _)) = decode::object(kind, None, media, body, validation) {
        check_write_path(kind, object, None);
    }
}

/// Defaults, validation and columns, as in a write and a `kubectl get`.
fn check_write_path(served: &'static Kind, object: Value, old: Option<&Value>) {
    let kind = served.stored();
    let mut object = served.to_stored(object);
    let old = old.map(|old| served.to_stored(old.clone()));
    let old = old.as_ref();
    (kind.default)(&mut object, old);

    let checked = schema::check(kind, &object);
    assert_eq!(checked.type_error, None, "what defaulting made of {object}");
    assert_eq!(
        checked.unknown,
        Vec::<String>::new(),
        "what defaulting made of {object}"
    );

    let mut again = object.clone();
    (kind.default)(&mut again, old);
    assert_eq!(again, object, "defaulting twice");

    let errors = kind.validate(&object, old);
    let causes: Vec<Value> = errors.iter().map(svcnet_api::FieldError::to_cause).collect();
    assert_eq!(causes.len(), errors.len());
    if errors.is_empty() {
        readable::read(kind, &object).unwrap_or_else(|why| panic!("clients cannot read {object}: {why}"));
    }

    if errors.is_empty() && old.is_none() {
        let again = kind.validate(&object, Some(&object));
        assert!(
            again.is_empty(),
            "writing back what was created is refused: {object}: {again:?}"
        );

        let mut updated = object.clone();
        (kind.default)(&mut updated, Some(&object));
        assert_eq!(updated, object, "writing back what was created changes it");
    }

    table::table(kind, None, &object, IncludeObject::Metadata, &json!({}));
    for field in kind.selectable_fields {
        field_value(&object, field);
    }
}

pub fn protobuf(data: &[u8]) {
    let Ok(object) = protobuf::decode(data) else {
        return;
    };

    let text = object.to_string();
    assert_eq!(
        serde_json::from_str::<Value>(&text).expect("JSON"),
        object,
        "through JSON and back"
    );

    if let Some(kind) = registry::by_kind(object.text("apiVersion"), object.text("kind")) {
        let media = "application/vnd.kubernetes.protobuf";
        if let Ok((object, _)) = decode::object(kind, None, media, data, FieldValidation::Warn) {
            check_write_path(kind, object, None);
        }
    }
}

/// A server without listeners, with the objects of every cluster.
pub struct Bench {
    pub(crate) server: Arc<Server>,
    router: Router,
    pub(crate) runtime: Runtime,
}

impl Bench {
    /// Stores its data below `dir`.
    pub fn new(dir: &Path) -> Self {
        let config = Config {
            listen: Vec::new(),
            listen_plain: None,
            advertise_address: "127.0.0.1".parse().unwrap(),
            data_dir: dir.to_path_buf(),
            admin_kubeconfig: dir.join("kubeconfig.yaml"),
            node_name: "n1".to_string(),
            service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
            cluster_cidr: "10.244.0.0/16".to_string(),
            cluster_dns: vec!["10.96.0.10".parse().unwrap()],
            cluster_domain: "cluster.local".to_string(),
            tls_sans: Vec::new(),
            admissions: Vec::new(),
            limits: Limits::default(),
            audit: None,
            certificates_last: DEFAULT_CERTIFICATE_LIFETIME,
            ingress_secrets: IngressSecrets::default(),
            metrics: None,
            datastore: None,
            token: None,
        };

        std::fs::create_dir_all(dir).unwrap();
        let keyring = Keyring::open_or_create(&dir.join("encryption.key")).unwrap();
        let store =
            Store::open_encrypted(&dir.join("store"), &crate::registry::collection_specs(), keyring).unwrap();

        let authority = Arc::new(Authority::open(&dir.join("pki"), DEFAULT_CERTIFICATE_LIFETIME).unwrap());
        let serving = Serving::open(authority.clone(), config.sans(config.advertise_address)).unwrap();
        let token = Token::open(&dir.join("token"), &authority).unwrap();

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let records = Records::new(&store, auth::TOKEN_COLLECTION);
        let signing_key = runtime
            .block_on(auth::SigningKey::open(&records, &authority))
            .unwrap();
        let tokens = auth::Tokens::new(records, token, None);

        let server = Arc::new(Server::new(config, store, authority, serving, tokens, signing_key).unwrap());
        runtime.block_on(bootstrap::repair(&server, 6443));
        Self {
            router: handlers::router(&server),
            server,
            runtime,
        }
    }

    /// Line 1: path and query; line 2: the `Accept` header. Sends the request as an administrator and
    /// anonymously.
    pub fn url(&self, data: &[u8]) {
        let Ok(text) = std::str::from_utf8(data) else {
            return;
        };
        let (uri, accept) = split_line(text);
        let (path, query) = uri
            .split_once('?')
            .map_or((uri, None), |(path, query)| (path, Some(query)));

        let info = request_info::parse(&Method::GET, path, &mut Query::parse(query));
        let info = info.ok().flatten();
        if let Some(info) = &info
            && info.verb != Verb::Watch
        {
            check_round_trip(info);
            _ = Options::of(
                Verb::Create,
                WriteMode::Plain,
                &Query::parse(query),
                &HeaderMap::new(),
            );
            _ = Options::of(
                Verb::Patch,
                WriteMode::ServerSideApply,
                &Query::parse(query),
                &HeaderMap::new(),
            );
        }

        let accept = HeaderValue::from_bytes(split_line(accept).0.as_bytes()).ok();
        if let Ok(uri) = uri.parse::<Uri>() {
            let anonymous = self.get(uri.clone(), accept.clone(), User::anonymous()).status();
            assert!(
                info.is_none() || anonymous.is_client_error(),
                "{anonymous} for anonymous {uri}"
            );

            self.get(uri, accept, User::apiserver());
        }
    }

    fn get(&self, uri: Uri, accept: Option<HeaderValue>, user: User) -> Response {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = uri;
        if let Some(accept) = accept {
            request.headers_mut().insert(ACCEPT, accept.clone());
            request.headers_mut().insert(ACCEPT_ENCODING, accept);
        }
        request
            .extensions_mut()
            .insert(Arc::new(Connection::new(user, None)));

        let response = self.runtime.block_on(self.router.clone().oneshot(request));
        response.unwrap_or_else(|never| match never {})
    }

    /// Header lines, `NAME: VALUE`; after an empty line, a certificate request in PEM.
    pub fn token(&self, data: &[u8]) {
        let Ok(text) = std::str::from_utf8(data) else {
            return;
        };
        let (head, request) = text.split_once("\n\n").unwrap_or((text, ""));

        let mut headers = HeaderMap::new();
        for (name, value) in head.lines().filter_map(|line| line.split_once(": ")) {
            if let (Ok(name), Ok(value)) = (
                name.parse::<HeaderName>(),
                HeaderValue::from_bytes(value.as_bytes()),
            ) {
                headers.append(name, value);
            }
        }

        if let Some(user) = self.authenticate(User::anonymous(), &headers) {
            assert_eq!(user.role, Role::Anonymous, "{head}");
        }

        let viewer = User::new("alice", ["svcnet:viewers".to_string()]);
        if let Some(user) = self.authenticate(viewer.clone(), &headers) {
            assert_eq!(user, viewer, "{head}");
        }
        self.authenticate(User::apiserver(), &headers);

        for value in headers.values() {
            _ = serde_json::from_slice::<auth::NewToken>(value.as_bytes());
        }
        _ = CertificateSigningRequestParams::from_pem(request);
    }

    /// Returns the effective user of a request from `peer`, or `None` if authentication fails.
    fn authenticate(&self, peer: User, headers: &HeaderMap) -> Option<User> {
        let tokens = &self.server.tokens;
        let authorizer = &self.server.registry.authorizer;
        let caller =
            auth::authenticate(tokens, authorizer, peer, headers, |token| tokens.check(token)).ok()?;
        Some(caller.user)
    }
}

fn encode_segment(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// Checks that the path built from a parsed request parses back to the same request.
fn check_round_trip(info: &RequestInfo) {
    let RequestInfo {
        kind,
        namespace,
        name,
        subresource,
        ..
    } = info;
    for part in [namespace.as_str(), name, subresource.as_str()] {
        assert!(!part.contains(['/', '\0']) && part != "..", "{info:?}");
    }

    let root = if kind.group.is_empty() {
        "api".to_string()
    } else {
        format!("apis/{}", kind.group)
    };
    let mut path = format!("/{root}/{}", kind.version);
    if !namespace.is_empty() {
        path += &format!("/namespaces/{}", encode_segment(namespace));
    }
    path += &format!("/{}", kind.plural);
    for part in [name.as_str(), subresource.as_str()] {
        if !part.is_empty() {
            path += &format!("/{}", encode_segment(part));
        }
    }

    let again = request_info::parse(&Method::GET, &path, &mut Query::default());
    let again = again.ok().flatten();
    assert!(
        again.as_ref().is_some_and(|again| {
            std::ptr::eq(again.kind, *kind)
                && again.namespace == *namespace
                && again.name == *name
                && again.subresource == *subresource
        }),
        "{path} leads to {again:?}, not to {info:?}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_satisfy_the_invariants() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::new(dir.path());

        over_seeds("patch", patch);
        over_seeds("manifest", manifest);
        over_seeds("protobuf", protobuf);
        over_seeds("url", |data| bench.url(data));
        over_seeds("token", |data| bench.token(data));
    }
}
