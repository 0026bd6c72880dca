use std::convert::Infallible;

use kube::client::Body;
use serde_json::json;
use tokio::sync::mpsc::unbounded_channel;

use super::*;
use crate::view::Ingress;

fn cache_in(directory: &tempfile::TempDir) -> Cache {
    Cache::unmanaged(directory.path().into(), directory.path().into())
}

fn file_count(directory: &tempfile::TempDir) -> usize {
    std::fs::read_dir(directory.path()).unwrap().count()
}

/// A ConfigMap as it appears in a list, without `apiVersion` and `kind`.
fn config_map(version: &str) -> serde_json::Value {
    let metadata = json!({"name": "h", "namespace": "d", "resourceVersion": version});
    json!({"metadata": metadata, "data": {"X-Version": version}})
}

/// A ConfigMap that changes after it was listed.
fn respond(uri: &http::Uri) -> serde_json::Value {
    if uri.to_string().contains("watch=true") {
        let mut object = config_map("2");
        object["apiVersion"] = json!("v1");
        object["kind"] = json!("ConfigMap");
        json!({"type": "MODIFIED", "object": object})
    } else {
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMapList",
            "metadata": {"resourceVersion": "1"},
            "items": [config_map("1")],
        })
    }
}

#[tokio::test]
async fn only_named_objects_are_followed() {
    let (uri_sender, mut requested_uris) = unbounded_channel();
    let service = tower::service_fn(move |request: http::Request<Body>| {
        _ = uri_sender.send(request.uri().to_string());
        let body = respond(request.uri()).to_string() + "\n";
        async { Ok::<_, Infallible>(http::Response::new(Body::from(body.into_bytes()))) }
    });

    let directory = tempfile::tempdir().unwrap();
    let cache = Some(cache_in(&directory));
    let mut referenced = ReferencedObjects::new(kube::Client::new(service, "d"), cache);

    let mut view = View::default();
    let ingress = json!({
        "metadata": {
            "name": "w",
            "namespace": "d",
            "annotations": {
                "kubernetes.io/ingress.class": "nginx",
                "nginx.ingress.kubernetes.io/custom-headers": "d/h",
            },
        },
    });
    let key = ObjectKey::new("d", "w");
    let ingress = Ingress::of(&serde_json::from_value(ingress).unwrap());
    view.ingresses.set(key.clone(), Some(ingress));

    referenced.watch(&mut view);
    assert!(referenced.first_pending().is_some());

    for version in ["1", "2"] {
        let (name, object) = referenced.next().await;
        name.apply_to(&mut view, object);
        let data = view.config_maps.get(&ObjectKey::new("d", "h")).unwrap();
        assert_eq!(data.as_ref().unwrap()["X-Version"], version);
    }

    assert!(referenced.first_pending().is_none());

    let uri = requested_uris.recv().await.unwrap();
    assert!(uri.starts_with("/api/v1/namespaces/d/configmaps?"), "{uri}");
    assert!(uri.contains("metadata.name%3Dh"), "{uri}");

    assert_eq!(file_count(&directory), 1);

    view.ingresses.set(key, None);
    referenced.watch(&mut view);
    assert_eq!(file_count(&directory), 0);
    assert_eq!(view.config_maps.len(), 0);
}

/// A view with an Ingress for each of these Secrets.
fn view_with(secrets: &[&str]) -> View {
    let mut view = View::default();
    for secret in secrets {
        let ingress = json!({
            "metadata": {
                "name": secret,
                "namespace": "d",
                "annotations": {"kubernetes.io/ingress.class": "nginx"},
            },
            "spec": {"tls": [{"secretName": secret}]},
        });
        let ingress = Ingress::of(&serde_json::from_value(ingress).unwrap());
        view.ingresses.set(ObjectKey::new("d", *secret), Some(ingress));
    }

    view
}

/// A server without objects, or one that fails all requests with this status code and cause.
fn server(code: u16, cause: &'static str) -> kube::Client {
    let service = tower::service_fn(move |request: http::Request<Body>| async move {
        let body = if code != 200 {
            json!({
                "kind": "Status",
                "status": "Failure",
                "code": code,
                "details": {"causes": [{"reason": cause}]},
            })
        } else if request.uri().to_string().contains("watch=true") {
            std::future::pending().await
        } else {
            json!({
                "apiVersion": "v1",
                "kind": "SecretList",
                "metadata": {"resourceVersion": "1"},
                "items": [],
            })
        };
        let body = Body::from(body.to_string().into_bytes());
        Ok::<_, Infallible>(http::Response::builder().status(code).body(body).unwrap())
    });
    kube::Client::new(service, "d")
}

/// Watches the Secrets until each has its first state.
async fn watch_until_loaded(referenced: &mut ReferencedObjects, secrets: &[&str]) {
    referenced.watch(&mut view_with(secrets));
    while referenced.first_pending().is_some() {
        referenced.next().await;
    }
}

/// Starts with the cache in `directory`, against a server that responds with `code`.
fn start(code: u16, directory: &tempfile::TempDir) -> ReferencedObjects {
    ReferencedObjects::new(server(code, ""), Some(cache_in(directory)))
}

fn secret(name: &str) -> ObjectName {
    ObjectName::Secret(ObjectKey::new("d", name))
}

#[tokio::test]
async fn a_secret_is_unknown_without_a_server_unless_its_absence_was_stored() {
    let directory = tempfile::tempdir().unwrap();

    let mut rebooted = start(503, &directory);
    watch_until_loaded(&mut rebooted, &["a"]).await;
    assert_eq!(rebooted.unknown_since_start(), Some(&secret("a")));

    let mut connected = start(200, &directory);
    watch_until_loaded(&mut connected, &["a"]).await;
    assert_eq!(connected.unknown_since_start(), None);
    assert_eq!(connected.unknown().count(), 0);

    let mut restarted = start(503, &directory);
    watch_until_loaded(&mut restarted, &["a", "not,a=name"]).await;
    assert_eq!(restarted.unknown_since_start(), None);
    assert_eq!(restarted.unknown().count(), 0);

    // No other node has this one either.
    watch_until_loaded(&mut restarted, &["a", "new"]).await;
    assert_eq!(restarted.unknown().collect::<Vec<_>>(), [&secret("new")]);
    assert_eq!(restarted.unknown_since_start(), None);
}

#[tokio::test]
async fn one_forbidden_secret_does_not_exclude_the_node() {
    for (cause, is_excluded) in [(CAUSE_SECRET_NOT_REFERENCED, false), ("", true)] {
        let mut referenced = ReferencedObjects::new(server(403, cause), None);
        watch_until_loaded(&mut referenced, &["a"]).await;
        assert_eq!(referenced.is_node_excluded(), is_excluded);
        assert_eq!(referenced.unavailable_secrets().count(), 1);
        assert_eq!(referenced.unknown_since_start(), None);
    }
}

#[tokio::test]
async fn unreadable_request_headers_close_the_paths_unlike_missing_ones() {
    let key = ObjectKey::new("d", "h");
    let mut view = View::default();
    view.defaults.headers.request_from = Some(key.clone());
    let is_closed = |referenced: &ReferencedObjects, view: &mut View| {
        referenced.close_for_unknown_headers(view);
        view.defaults.restrictions.closed().is_some()
    };

    for code in [200, 403, 503] {
        let mut referenced = ReferencedObjects::new(server(code, ""), None);
        referenced.watch(&mut view);
        assert!(is_closed(&referenced, &mut view));
        referenced.next().await;
        assert_eq!(is_closed(&referenced, &mut view), code != 200, "{code}");

        for (value, expected) in [(json!(1), true), (json!("a"), false)] {
            let object = serde_json::from_value(json!({"metadata": {}, "data": {"X": value}})).unwrap();
            let state = (ObjectName::ConfigMap(key.clone()), Ok(Some(object)));
            referenced.sender.send(state).await.unwrap();
            referenced.next().await;
            assert_eq!(is_closed(&referenced, &mut view), expected, "{code} {value}");
        }
    }
}

#[tokio::test]
async fn a_shared_secret_is_watched_until_its_last_ingress_is_deleted() {
    let [first, second] = ["a", "b"].map(|name| ObjectKey::new("d", name));
    let secret = ObjectName::Secret(first.clone());
    let mut view = view_with(&["a"]);
    let ingress = view.ingresses.get(&first).cloned();
    let mut referenced = ReferencedObjects::new(server(200, ""), None);
    referenced.watch(&mut view);

    for (key, state, is_watched) in [
        (&second, ingress, true),
        (&first, None, true),
        (&second, None, false),
    ] {
        view.ingresses.set(key.clone(), state);
        referenced.update(&mut view, &[key.clone()].into());
        assert_eq!(referenced.is_watched(&secret), is_watched);
    }
    assert_eq!(referenced.unknown().count(), 0);
    assert_eq!(referenced.unknown_since_start(), None);
}
