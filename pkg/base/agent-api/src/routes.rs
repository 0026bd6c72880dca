//! The agent's handlers below `/inspect/`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use bytes::Bytes;
use futures::stream::BoxStream;
use http::{Method, StatusCode, header};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use svcnet_runtime::serve::Peer;
use svcnet_sync::RwLock;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use crate::{Access, peer};

const PATTERN: &str = "/inspect/{*name}";
/// The maximum number of concurrent handlers. Each takes a thread and may copy the state of all Services.
/// Further requests wait.
const CONCURRENCY_MAX: usize = 8;
/// The maximum size of a request. It fits a query about a Service with 20,000 endpoints.
const REQUEST_BYTES_MAX: usize = 4 << 20;

type Handler = Arc<dyn Fn(&[u8]) -> Result<Response, Rejection> + Send + Sync>;
type TextStream = BoxStream<'static, std::io::Result<Bytes>>;

/// An error response.
struct Rejection {
    status: StatusCode,
    message: String,
}

impl Rejection {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }
}

#[derive(Clone)]
struct Route {
    required: Access,
    handler: Handler,
}

/// The parameters of a handler that takes none.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct NoParameters {}

/// Handlers by path. Roles add theirs as they start. Cheap to clone.
#[derive(Clone)]
pub struct Routes {
    handlers: Arc<RwLock<BTreeMap<&'static str, Route>>>,
    permits: Arc<Semaphore>,
}

impl Default for Routes {
    fn default() -> Self {
        Self {
            handlers: Arc::default(),
            permits: Arc::new(Semaphore::new(CONCURRENCY_MAX)),
        }
    }
}

impl Routes {
    /// Adds a handler, which may block. Its parameters are the body of a POST. A GET has no body, so it
    /// cannot reach a handler that requires parameters. Handlers with side effects must require them, because
    /// kubelets send GET requests as root to any address in a Pod's probe.
    pub fn add<P: DeserializeOwned, A: Serialize>(
        &self,
        path: &'static str,
        handler: impl Fn(P) -> anyhow::Result<A> + Send + Sync + 'static,
    ) {
        self.insert(path, Access::Inspect, handler);
    }

    /// Like [`Self::add`], for a handler that starts processes or generates traffic. Through svcnet's own API
    /// server, only administrators reach it.
    pub fn add_for_administrators<P: DeserializeOwned, A: Serialize>(
        &self,
        path: &'static str,
        handler: impl Fn(P) -> anyhow::Result<A> + Send + Sync + 'static,
    ) {
        self.insert(path, Access::Full, handler);
    }

    fn insert<P: DeserializeOwned, A: Serialize>(
        &self,
        path: &'static str,
        required: Access,
        handler: impl Fn(P) -> anyhow::Result<A> + Send + Sync + 'static,
    ) {
        self.insert_raw(path, required, move |parameters| {
            let result = handler(parameters)?;
            let json = serde_json::to_vec(&result)?;
            Ok(([(header::CONTENT_TYPE, "application/json")], json).into_response())
        });
    }

    /// Like [`Self::add_for_administrators`], for a handler that responds with a stream of text. The API
    /// server calls it for users whom it has authorized itself.
    pub fn add_stream<P: DeserializeOwned>(
        &self,
        path: &'static str,
        handler: impl Fn(P) -> anyhow::Result<TextStream> + Send + Sync + 'static,
    ) {
        self.insert_raw(path, Access::Full, move |parameters| {
            let stream = handler(parameters)?;
            let body = Body::from_stream(stream);
            Ok(([(header::CONTENT_TYPE, "text/plain")], body).into_response())
        });
    }

    fn insert_raw<P: DeserializeOwned>(
        &self,
        path: &'static str,
        required: Access,
        handler: impl Fn(P) -> anyhow::Result<Response> + Send + Sync + 'static,
    ) {
        let handler: Handler = Arc::new(move |body| {
            let parameters = serde_json::from_slice(body).map_err(|error| {
                Rejection::new(StatusCode::BAD_REQUEST, format!("invalid parameters: {error}"))
            })?;
            handler(parameters)
                .map_err(|error| Rejection::new(StatusCode::UNPROCESSABLE_ENTITY, format!("{error:#}")))
        });

        let mut handlers = self.handlers.write();
        handlers.insert(path, Route { required, handler });
    }

    /// Returns the routes for the operations port, which every user of the host can reach. The handlers
    /// expose connections and enter pods, so only root and the agent's own user may call them. Container
    /// runtimes forward ports as root.
    pub fn for_root(&self) -> Router {
        Router::new()
            .route(PATTERN, any(Self::handle_local))
            .with_state(self.clone())
    }

    async fn handle_local(State(routes): State<Self>, request: Request) -> Response {
        let peer = request.extensions().get::<Peer>().copied();
        let user = spawn_blocking(move || peer.and_then(|peer| peer::user(peer.from, peer.to))).await;

        match user {
            Ok(Some(user)) if user == 0 || user == nix::unistd::geteuid().as_raw() => {
                routes.handle(request, Access::Full).await
            }
            _ => (StatusCode::FORBIDDEN, "forbidden: requires root\n").into_response(),
        }
    }

    /// Returns the routes for clients that the API server has authorized.
    pub(crate) fn for_authorized(&self, access: Access) -> Router {
        let route = any(async move |State(routes): State<Self>, request: Request| {
            routes.handle(request, access).await
        });
        Router::new().route(PATTERN, route).with_state(self.clone())
    }

    async fn handle(&self, request: Request, access: Access) -> Response {
        match self.try_handle(request, access).await {
            Ok(response) => response,
            Err(Rejection { status, message }) => (status, format!("{message}\n")).into_response(),
        }
    }

    async fn try_handle(&self, request: Request, access: Access) -> Result<Response, Rejection> {
        let Route { required, handler } = self.route(request.uri().path())?;

        if required == Access::Full && access != Access::Full {
            // Not 403, which clients report as a local user who is not root.
            let message = "only administrators of the cluster may make this request";
            return Err(Rejection::new(StatusCode::UNAUTHORIZED, message));
        }

        let body = match *request.method() {
            Method::GET => "{}".into(),
            Method::POST => to_bytes(request.into_body(), REQUEST_BYTES_MAX)
                .await
                .map_err(|_| {
                    let message =
                        format!("the parameters are incomplete, or exceed {REQUEST_BYTES_MAX} bytes");
                    Rejection::new(StatusCode::BAD_REQUEST, message)
                })?,
            _ => return Err(Rejection::new(StatusCode::METHOD_NOT_ALLOWED, "use GET or POST")),
        };

        // The thread keeps the permit, because it continues after the client disconnects.
        let permit = self.permits.clone().acquire_owned().await;
        spawn_blocking(move || {
            let _permit = permit;
            handler(&body)
        })
        .await
        .map_err(|error| Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?
    }

    fn route(&self, path: &str) -> Result<Route, Rejection> {
        let handlers = self.handlers.read();
        handlers.get(path).cloned().ok_or_else(|| {
            let paths: Vec<&str> = handlers.keys().copied().collect();
            Rejection::new(StatusCode::NOT_FOUND, format!("try {}", paths.join(", ")))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use serde_json::{Value, json};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::exchange::{AgentRequest, exchange};
    use crate::{QueryError, query_local};

    #[derive(Deserialize)]
    struct Halve {
        number: u32,
    }

    async fn post(routes: &Routes, path: &str, access: Access) -> StatusCode {
        let request = Request::post(path).body("{}".into()).unwrap();
        routes.handle(request, access).await.status()
    }

    async fn query(address: SocketAddr, path: &str, number: u32) -> Result<Value, QueryError> {
        query_local("n1", address, path, &json!({"number": number})).await
    }

    #[tokio::test]
    async fn only_administrators_reach_handlers_that_act() {
        let routes = Routes::default();
        routes.add("/inspect/read", |NoParameters {}| Ok(1));
        routes.add_for_administrators("/inspect/act", |NoParameters {}| Ok(2));

        assert_eq!(
            post(&routes, "/inspect/read", Access::Inspect).await,
            StatusCode::OK
        );
        assert_eq!(
            post(&routes, "/inspect/act", Access::Inspect).await,
            StatusCode::UNAUTHORIZED
        );
        assert_eq!(post(&routes, "/inspect/act", Access::Full).await, StatusCode::OK);
    }

    #[tokio::test]
    async fn handlers_get_parameters_and_report_errors() {
        let routes = Routes::default();
        routes.add("/inspect/half", |Halve { number }| {
            anyhow::ensure!(number % 2 == 0, "{number} is odd");
            Ok(number / 2)
        });

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(svcnet_runtime::serve::serve(listener, routes.for_root()));

        assert_eq!(query(address, "/inspect/half", 8).await, Ok(json!(4)));

        let odd = query(address, "/inspect/half", 7).await.unwrap_err();
        assert_eq!(odd.to_string(), "the query to the agent of n1 failed: 7 is odd");
        assert!(matches!(
            query(address, "/inspect/third", 9).await,
            Err(QueryError::TooOld { .. })
        ));

        let get = AgentRequest {
            path: "/inspect/half",
            body: None,
        };
        let response = exchange(TcpStream::connect(address).await.unwrap(), &get).await;
        assert_eq!(response.unwrap().status, StatusCode::BAD_REQUEST);
    }
}
