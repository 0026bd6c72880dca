//! The client of the controllers in the server's process.

use std::pin::pin;
use std::sync::Arc;

use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Endpoints;
use kube::api::{PostParams, WatchEvent, WatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use svcnet_apiserver::ApiServer;
use svcnet_runtime::connect;

use crate::harness::{TIMEOUT, TestServer, config};

async fn post(client: &kube::Client, path: &str, object: &Value) -> Result<Value, u16> {
    let request = http::Request::post(path).header("content-type", "application/json");
    let request = request.body(object.to_string().into_bytes()).unwrap();
    match client.request(request).await {
        Ok(response) => Ok(response),
        Err(kube::Error::Api(status)) => Err(status.code),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn it_is_treated_like_the_controllers_certificate() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let server = ApiServer::start(config(dir.path())).await.unwrap();
    let in_process = server.controller_client();
    let connected = connect::client(server.controller_kubeconfig()).await.unwrap();
    let _server = TestServer::run(dir, server);

    let reviews = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let own = post(&in_process, reviews, &review).await.unwrap();
    let certified = post(&connected, reviews, &review).await.unwrap();
    for field in ["username", "groups"] {
        assert_eq!(
            own["status"]["userInfo"][field],
            certified["status"]["userInfo"][field]
        );
    }

    let roles = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
    let everything = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]});
    let role = json!({"metadata": {"name": "a"}, "rules": [everything]});
    assert_eq!(post(&in_process, roles, &role).await, Err(403));

    let endpoints: Api<Endpoints> = Api::namespaced(in_process, "default");
    let own_only = WatchParams::default().fields("metadata.name=web");
    let mut events = pin!(endpoints.watch(&own_only, "0").await.unwrap());

    let web = json!({"metadata": {"name": "web", "labels": {"app": "web"}}});
    let web = serde_json::from_value(web).unwrap();
    endpoints.create(&PostParams::default(), &web).await.unwrap();

    let event = tokio::time::timeout(TIMEOUT, events.try_next()).await.unwrap();
    let Ok(Some(WatchEvent::Added(web))) = event else {
        panic!("{event:?}");
    };
    assert_eq!(web.managed_fields()[0].manager.as_deref(), Some("svcnet"));
}
