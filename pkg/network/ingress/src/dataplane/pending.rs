//! A request that has no response yet.

use std::sync::Arc;

use http::{StatusCode, Version};

use super::Worker;
use super::body::Progress;
use super::responses::Origin;
use super::telemetry::{Record, ResponseSummary, Trace};
use crate::routing::Reason;
use crate::routing::defaults::AccessLogOptions;
use crate::routing::request::Request;
use crate::routing::table::Route;

/// nginx's status for a request whose client has left before the response.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Records the request even if its future is dropped.
pub(super) struct PendingRequest<'a> {
    pub(super) worker: &'a Worker,
    pub(super) log_options: &'a AccessLogOptions,
    pub(super) request: &'a Request<'a>,
    pub(super) version: Version,
    pub(super) route: Option<&'a Route>,
    pub(super) trace: Trace<'a>,
    /// `None` once the request has its record.
    pub(super) upload: Option<Arc<Progress>>,
}

impl PendingRequest<'_> {
    /// Starts the record of the request, unless it already has one.
    pub(super) fn record(&mut self, status: StatusCode, reason: Option<&Reason>) -> Option<Box<Record>> {
        self.record_outcome(status, Origin::of(reason), reason)
    }

    fn record_outcome(
        &mut self,
        status: StatusCode,
        origin: Origin,
        reason: Option<&Reason>,
    ) -> Option<Box<Record>> {
        let upload = self.upload.take()?;
        let trace = &mut self.trace;
        let summary = ResponseSummary {
            status,
            origin,
            reason,
            latency: trace.started.elapsed(),
        };

        let Worker { metrics, shared, .. } = self.worker;
        Some(Box::new(Record {
            bytes_sent: 0,
            upload,
            started: trace.started,
            header_time: summary.latency,
            connect_time: trace.connect_time,
            series: metrics.count(self.route, trace, self.request.method, &summary),
            line: shared.log.line(
                self.log_options,
                self.request,
                self.version,
                self.route,
                trace,
                &summary,
            ),
            _permit: trace.permit.take(),
        }))
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        // A second panic would abort the process.
        if !std::thread::panicking()
            && let Ok(status) = StatusCode::from_u16(CLIENT_CLOSED_REQUEST)
        {
            drop(self.record_outcome(status, Origin::Abandoned, None));
        }
    }
}
