//! The deadline of a request: from the client's timeout (`?timeout=34s`), or the server's if that is shorter
//! (kube-apiserver, `endpoints/filters/request_deadline.go`, `server/filters/timeout.go`). Watches have their
//! own timeouts.
//!
//! A write runs in its own task, which continues after the deadline.

use std::time::Duration;

use http::Method;
use serde_json::json;
use svcnet_api::types::{GoDuration, GoDurationError};
use svcnet_api::{ApiError, Reason};

use super::{Query, RequestInfo};
use crate::object::Verb;

/// Maximum timeout for writes of one object (`requestTimeoutUpperBound`).
const WRITE_TIMEOUT_MAX: Duration = Duration::from_secs(34);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deadline {
    Never,
    After {
        time: Duration,
        /// Selects the error message, which in kube-apiserver differs between reads and writes.
        is_write: bool,
    },
}

impl Deadline {
    /// The deadline of a request. `limit` is the server's (`--request-timeout`).
    pub(crate) fn of(
        method: &Method,
        info: Option<&RequestInfo>,
        query: &Query,
        limit: Duration,
    ) -> Result<Self, ApiError> {
        let is_write = !matches!(*method, Method::GET | Method::HEAD);
        // Requests to pods have no deadline, and the parameters of `proxy` belong to the pod.
        if info.is_some_and(|info| info.subresource.is_long_running()) {
            return Ok(Self::Never);
        }

        let limit = match info.map(|info| info.verb) {
            Some(Verb::Watch) => return Ok(Self::Never),
            Some(Verb::DeleteCollection) => limit,
            _ if is_write => limit.min(WRITE_TIMEOUT_MAX),
            _ => limit,
        };

        let requested = query.get("timeout").map(duration).transpose().map_err(|why| {
            let why = format!("invalid timeout specified in the request URL - {why}");
            ApiError::bad_request(why)
        })?;
        let time = match requested {
            Some(time) if !time.is_zero() => time.min(limit),
            // Zero selects the server's timeout.
            _ => limit,
        };
        Ok(Self::After { time, is_write })
    }

    /// Awaits the response, or fails with 504 at the deadline.
    pub(crate) async fn within<T>(self, response: impl Future<Output = T>) -> Result<T, ApiError> {
        let Self::After { time, is_write } = self else {
            return Ok(response.await);
        };

        tokio::time::timeout(time, response).await.map_err(|_| {
            let why = if is_write {
                "Timeout: request did not complete within requested timeout - context deadline exceeded"
            } else {
                "Timeout: request did not complete within the allotted timeout"
            };
            let mut error = ApiError::new(Reason::Timeout, why);
            error.details = Some(json!({}));
            error
        })
    }
}

/// A duration in a query. Negative ones count as zero.
fn duration(text: &str) -> Result<Duration, GoDurationError> {
    let duration: GoDuration = text.parse()?;
    Ok(duration.positive().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::request_info::parse;

    const SERVER_TIMEOUT: Duration = Duration::from_secs(60);

    fn deadline(method: Method, path: &str, query: &str) -> Result<Deadline, ApiError> {
        let mut query = Query::parse(Some(query));
        let info = parse(&method, path, &mut query).unwrap();
        Deadline::of(&method, info.as_ref(), &query, SERVER_TIMEOUT)
    }

    fn read_within(seconds: f64) -> Deadline {
        Deadline::After {
            time: Duration::from_secs_f64(seconds),
            is_write: false,
        }
    }

    fn write_within(seconds: f64) -> Deadline {
        Deadline::After {
            time: Duration::from_secs_f64(seconds),
            is_write: true,
        }
    }

    #[test]
    fn the_shorter_deadline_of_client_and_server_applies() {
        let services = "/api/v1/namespaces/default/services";
        let service = "/api/v1/namespaces/default/services/a";
        let pod_proxy = "/api/v1/namespaces/default/pods/web/proxy/x";

        for (method, path, query, expected) in [
            (Method::GET, services, "", read_within(60.0)),
            (Method::GET, services, "timeout=34s", read_within(34.0)),
            (Method::GET, services, "timeout=1h", read_within(60.0)),
            (Method::GET, services, "timeout=0s", read_within(60.0)),
            (Method::GET, services, "timeout=-5s", read_within(60.0)),
            (Method::POST, services, "", write_within(34.0)),
            (Method::POST, services, "timeout=1.5s", write_within(1.5)),
            (Method::DELETE, services, "", write_within(60.0)),
            (Method::DELETE, service, "", write_within(34.0)),
            (Method::GET, services, "watch=1&timeout=1s", Deadline::Never),
            (Method::GET, "/version", "timeout=32s", read_within(32.0)),
            (Method::POST, pod_proxy, "timeout=x", Deadline::Never),
        ] {
            let found = deadline(method.clone(), path, query);
            assert_eq!(found, Ok(expected), "{method} {path}?{query}");
        }
    }

    #[test]
    fn invalid_timeouts_are_refused_in_kubernetes_words() {
        assert_eq!(
            deadline(Method::GET, "/api/v1/nodes", "timeout=x")
                .unwrap_err()
                .message,
            "invalid timeout specified in the request URL - time: invalid duration \"x\""
        );
    }

    async fn timeout_error(deadline: Deadline) -> ApiError {
        deadline.within(std::future::pending::<()>()).await.unwrap_err()
    }

    #[tokio::test(start_paused = true)]
    async fn late_responses_are_refused_in_kubernetes_words() {
        let read = timeout_error(read_within(1.0)).await;
        let write = timeout_error(write_within(1.0)).await;

        assert_eq!(read.reason.code(), 504);
        assert_eq!(
            read.message,
            "Timeout: request did not complete within the allotted timeout"
        );
        assert_eq!(
            write.message,
            "Timeout: request did not complete within requested timeout - context deadline exceeded"
        );
    }
}
