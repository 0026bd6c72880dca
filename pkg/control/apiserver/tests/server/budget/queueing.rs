//! Ordinary clients do not notice the budget. The servers have that of 256 MiB, unless a test sets another.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use futures::future::join_all;
use http::{Method, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use svcnet_apiserver::ApiServer;
use svcnet_poll::future::wait_until;

use super::{CONFIG_MAPS, config_map_of_size};
use crate::actor::create;
use crate::client::Client;
use crate::harness::{TestServer, config};
use crate::webhooks::REGISTRATION;
use crate::webhooks::mock::Mock;

/// More than a client's share on the smallest server.
const LIST_BYTES: usize = 8_000_000;

/// A user whose requests share one HTTP/2 connection, as with client-go.
struct User {
    url: String,
    token: String,
    sender: SendRequest<Body>,
}

impl User {
    async fn connect(server: &TestServer, name: &str) -> Self {
        let admin = Client::from_kubeconfig(server, "etc/kubeconfig.yaml");
        let token = admin.create_token(json!({"role": "admin", "user": name})).await;

        let stream = Client::new(server, None, b"h2")
            .stream("127.0.0.1")
            .await
            .unwrap();
        stream.get_ref().0.set_nodelay(true).unwrap();
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        Self {
            url: format!("{}{CONFIG_MAPS}", server.url),
            token,
            sender,
        }
    }

    /// Leaves the body of the response unread.
    async fn send(&self, method: Method, query: &str, body: Body) -> Response<Incoming> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{query}", self.url))
            .header("authorization", format!("Bearer {}", self.token))
            .body(body);
        self.sender.clone().send_request(request.unwrap()).await.unwrap()
    }

    async fn list(&self, query: &str) -> Response<Incoming> {
        self.send(Method::GET, query, Body::empty()).await
    }

    async fn create(&self, query: &str, body: Body) {
        let (head, body) = self.send(Method::POST, query, body).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        assert_eq!(head.status, 201, "{body:?}");
    }

    async fn store_large_list(&self) {
        let object = unnamed_config_map(LIST_BYTES / 8);
        for _ in 0..8 {
            self.create("", object.clone().into()).await;
        }
    }
}

fn unnamed_config_map(bytes: usize) -> Bytes {
    let mut object = config_map_of_size(bytes);
    object["metadata"] = json!({"generateName": "a-"});
    object.to_string().into()
}

async fn read_large_list(response: Response<Incoming>) {
    assert_eq!(response.status(), 200);
    assert!(response.collect().await.unwrap().to_bytes().len() > LIST_BYTES);
}

#[tokio::test(flavor = "multi_thread")]
async fn with_1_gb_100_writes_pass_a_slow_webhook_beside_a_slow_reader() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let server = ApiServer::start(config(dir.path())).await.unwrap();
    let server = TestServer::run(dir, server.with_memory(1_000_000_000));
    let helm = User::connect(&server, "helm").await;
    let reader = User::connect(&server, "reader").await;
    helm.store_large_list().await;

    let mock = Mock::start().await;
    let webhooks = json!({"metadata": {"name": "slow"}, "webhooks": [mock.webhook("a", "/held")]});
    create(
        &server,
        &format!("{REGISTRATION}/validatingwebhookconfigurations"),
        webhooks,
    )
    .await;

    let unread = reader.list("").await;
    let object = unnamed_config_map(300_000);
    let writes = join_all((0..100).map(|_| helm.create("", object.clone().into())));
    // No write queues behind the webhook, so it does not matter how slow that is.
    let webhook = async {
        wait_until("all writes have called the webhook", async || {
            mock.connections() == 100
        })
        .await;
        mock.release();
    };
    tokio::join!(writes, webhook);
    read_large_list(unread).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_that_wait_for_memory_do_not_block_their_connection() {
    let server = TestServer::start().await;
    let helm = User::connect(&server, "helm").await;
    // Trailing spaces count as an upload, and take little time to decode.
    let object = Bytes::from([&unnamed_config_map(1)[..], &vec![b' '; 300_000]].concat());

    join_all((0..50).map(|_| helm.create("?dryRun=All", object.clone().into()))).await;

    let of_unknown_length =
        || Body::from_stream(futures::stream::iter([Ok::<_, Infallible>(object.clone())]));
    join_all((0..30).map(|_| helm.create("?dryRun=All", of_unknown_length()))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_readers_delay_large_lists_only_while_they_keep_replaced_objects() {
    let server = TestServer::start().await;
    let alice = User::connect(&server, "alice").await;
    let bob = User::connect(&server, "bob").await;
    let carol = User::connect(&server, "carol").await;
    carol.store_large_list().await;

    let outdated = alice.list("").await;
    read_large_list(bob.list("").await).await;

    read_large_list(carol.send(Method::DELETE, "", Body::empty()).await).await;
    carol.store_large_list().await;
    let charged_in_full = bob.list("").await;
    assert_eq!(carol.list("?timeout=1s").await.status(), 504);

    read_large_list(outdated).await;
    read_large_list(charged_in_full).await;
    read_large_list(carol.list("").await).await;
}
