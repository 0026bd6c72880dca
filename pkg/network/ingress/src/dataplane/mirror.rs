//! Request mirroring (`mirror-target` and the RequestMirror filter). Copies are sent in the background, and
//! their responses are discarded.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::{HeaderValue, header};
use http_body_util::BodyExt as _;
use hyper::body::Body as _;
use svcnet_model::types::ObjectKey;
use svcnet_runtime::ops::series::{Counter, Labels};
use svcnet_sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::balance::Order;
use super::body::{Source, Upload};
use super::forward::{Head, Route};
use super::live_routes::LiveRoutes;
use super::target::Target;
use super::{Worker, tee};
use crate::routing::RouteMatch;
use crate::routing::backend_tls::BackendTls;
use crate::routing::defaults::Defaults;
use crate::routing::headers::{strip_body, strip_connection};
use crate::routing::request::{Request, Scheme};
use crate::routing::settings::{Retries, Settings};
use crate::routing::table::routes::Weighted;
use crate::routing::table::{Destination, Endpoints, Mirror};

/// The maximum number of copies in flight, so that slow mirrors cannot exhaust memory and sockets.
const IN_FLIGHT_MAX: u32 = 1000;
/// The maximum number of copies in flight per Ingress or route.
const IN_FLIGHT_PER_ROUTE_MAX: u32 = 250;
/// The maximum size of all bodies that are buffered for mirrors, in bytes.
const BYTES_MAX: usize = 16 << 20;
/// The timeout for the body of a response. A connection can only be reused after a complete one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The state that all copies share. It is cheap to clone.
#[derive(Clone)]
pub(super) struct Mirrors {
    /// The number of copies in flight, by Ingress or route.
    in_flight: Arc<Mutex<HashMap<ObjectKey, u32>>>,
    /// The remaining buffer space for bodies, with one permit per byte.
    buffer_budget: Arc<Semaphore>,
    /// The failed copies, by Ingress or route and by reason.
    failures: Arc<Mutex<BTreeMap<(ObjectKey, FailureReason), Counter>>>,
}

/// Why a mirror did not receive a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FailureReason {
    /// Too many copies are in flight.
    Busy,
    /// The mirror has no endpoint, or its URL is invalid.
    Unavailable,
    Failed,
}

impl FailureReason {
    fn label(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::Unavailable => "unavailable",
            Self::Failed => "failed",
        }
    }
}

/// A copy in flight.
struct Permit {
    mirrors: Mirrors,
    key: ObjectKey,
}

/// A copy of a request without its body.
struct MirroredRequest {
    head: Head,
    endpoints: Endpoints,
    round_robin_start: usize,
    settings: Settings,
    scheme: Scheme,
    tls: Option<BackendTls>,
}

impl Default for Mirrors {
    fn default() -> Self {
        Self {
            in_flight: Arc::default(),
            failures: Arc::default(),
            buffer_budget: Arc::new(Semaphore::new(BYTES_MAX)),
        }
    }
}

impl Mirrors {
    /// Drops the series of deleted routes.
    pub(super) fn retain(&self, live: &LiveRoutes<'_>) {
        let mut failures = self.failures.lock();
        failures.retain(|(key, _), _| live.has_object(key));
    }

    /// Counts a request that a mirror did not receive, or only in part.
    fn count_failure(&self, key: &ObjectKey, reason: FailureReason) {
        let mut failures = self.failures.lock();
        let counter = failures.entry((key.clone(), reason)).or_insert_with(|| {
            let labels = [
                ("exported_namespace", key.namespace.as_str()),
                ("ingress", &key.name),
                ("reason", reason.label()),
            ];
            Counter::open("svcnet_ingress_mirror_failures_total", &Labels::new(&labels))
        });
        counter.increment(1);
    }

    fn admit(&self, key: &ObjectKey) -> Option<Permit> {
        let mut in_flight = self.in_flight.lock();
        let total: u32 = in_flight.values().sum();
        let for_route = in_flight.get(key).copied().unwrap_or_default();
        if total >= IN_FLIGHT_MAX || for_route >= IN_FLIGHT_PER_ROUTE_MAX {
            return None;
        }

        in_flight.insert(key.clone(), for_route + 1);
        Some(Permit {
            mirrors: self.clone(),
            key: key.clone(),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut in_flight = self.mirrors.in_flight.lock();
        match in_flight.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                in_flight.remove(&self.key);
            }
        }
    }
}

impl Worker {
    /// Sends copies of a request to the mirrors of its route and backend. Returns the original body, wrapped
    /// so that reading it also streams it to the mirrors.
    pub(super) fn mirror(
        self: &Arc<Self>,
        matched: &RouteMatch<'_>,
        weighted: Option<&Weighted>,
        request: &Request<'_>,
        head: &Head,
        upload: Upload,
    ) -> Upload {
        let backend_mirrors = weighted.map_or(&[][..], |weighted| &weighted.mirrors);
        if matched.route.mirrors.is_empty() && backend_mirrors.is_empty() {
            return upload;
        }

        let key = &matched.route.ingress;
        let mut writers = Vec::new();
        for mirror in matched.route.mirrors.iter().chain(backend_mirrors) {
            if mirror.share < 1.0 && rand::random::<f64>() >= mirror.share {
                continue;
            }

            let Some(permit) = self.shared.mirrors.admit(key) else {
                self.shared.mirrors.count_failure(key, FailureReason::Busy);
                continue;
            };
            let Some(copy) = MirroredRequest::new(mirror, matched, request, head) else {
                self.shared.mirrors.count_failure(key, FailureReason::Unavailable);
                continue;
            };

            let body = if mirror.without_body || upload.is_end_stream() {
                Upload::none()
            } else {
                let (writer, reader) = tee::copy(upload.size_hint(), &self.shared.mirrors.buffer_budget);
                writers.push(writer);
                Upload::new(Source::Other(reader.boxed_unsync()), 0, RESPONSE_TIMEOUT)
            };

            let worker = self.clone();
            tokio::spawn(async move { worker.send_copy(copy, body, permit).await });
        }

        if writers.is_empty() {
            upload
        } else {
            upload.map(|body| Source::Other(tee::Tee::new(body, writers).boxed_unsync()))
        }
    }

    async fn send_copy(&self, copy: MirroredRequest, body: Upload, permit: Permit) {
        let route = Route {
            endpoints: &copy.endpoints,
            order: Order::RoundRobin(copy.round_robin_start),
            settings: &copy.settings,
            defaults: &Defaults::default(),
            scheme: copy.scheme,
            backend_tls: copy.tls.as_ref(),
        };

        match self.forward(route, &copy.head, body).await {
            Ok((response, _)) => {
                let mut body = response.into_body();
                let reading = async { while let Some(Ok(_)) = body.frame().await {} };
                _ = timeout(RESPONSE_TIMEOUT, reading).await;
            }
            Err(answer) => {
                tracing::debug!(
                    object.name = %permit.key,
                    reason = %answer.reason,
                    "cannot mirror a request"
                );
                self.shared
                    .mirrors
                    .count_failure(&permit.key, FailureReason::Failed);
            }
        }
    }
}

impl MirroredRequest {
    /// `head` is the request head for the backend. Returns `None` if the mirror has no endpoint or its URL is
    /// invalid.
    fn new(mirror: &Mirror, matched: &RouteMatch<'_>, request: &Request<'_>, head: &Head) -> Option<Self> {
        let mut headers = head.headers.clone();
        // Only the client's request is upgraded.
        strip_connection(&mut headers);
        if mirror.without_body {
            strip_body(&mut headers);
        }

        let mut copy = match &mirror.destination {
            Destination::Service {
                backend,
                protocol,
                tls,
                ..
            } => Self {
                endpoints: backend.endpoints.clone().ok()?,
                head: Head {
                    method: head.method.clone(),
                    uri: head.uri.clone(),
                    headers,
                    case: head.case.clone(),
                },
                round_robin_start: backend.turn.fetch_add(1, Ordering::Relaxed),
                settings: Settings {
                    protocol: *protocol,
                    ..Settings::default()
                },
                scheme: Scheme::Http,
                tls: tls.clone(),
            },

            Destination::Url { url, host, backend } => {
                let url = matched.render(url, request);
                let target = Target::of(&url)?;
                let host = match host {
                    Some(host) => matched.render(host, request),
                    None => target.authority.host().to_string(),
                };
                headers.insert(header::HOST, HeaderValue::from_bytes(host.as_bytes()).ok()?);

                let is_host_only = url.ends_with(&format!("://{}", target.authority));
                let uri = if is_host_only {
                    request.uri.to_string()
                } else {
                    target.uri
                };
                let endpoints = match backend {
                    Some(backend) => backend.endpoints.clone().ok()?,
                    None => target.endpoints,
                };

                Self {
                    head: Head {
                        method: head.method.clone(),
                        uri,
                        headers,
                        case: head.case.clone(),
                    },
                    endpoints,
                    round_robin_start: backend
                        .as_ref()
                        .map_or(0, |backend| backend.turn.fetch_add(1, Ordering::Relaxed)),
                    settings: target.settings,
                    scheme: target.scheme,
                    tls: None,
                }
            }
        };

        // Each request is sent to a mirror at most once.
        copy.settings.retries = Retries {
            tries: Some(1),
            ..Retries::default()
        };
        Some(copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_mirror_does_not_take_the_place_of_others() {
        let mirrors = Mirrors::default();
        let busy = ObjectKey::new("d", "a");
        let other = ObjectKey::new("d", "b");

        let mut permits: Vec<_> = std::iter::from_fn(|| mirrors.admit(&busy)).collect();
        assert_eq!(permits.len(), 250);
        assert!(mirrors.admit(&other).is_some());

        permits.pop();
        assert!(mirrors.admit(&busy).is_some());

        permits.clear();
        assert!(mirrors.in_flight.lock().is_empty());
    }
}
