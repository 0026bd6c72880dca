//! The HTTP layer that all endpoints share: connections, request and response encoding, limits, deadlines,
//! and the audit log. This module does not depend on any endpoint.

mod audit;
mod body;
pub(crate) mod connections;
mod deadline;
pub(crate) mod drain;
mod encoding;
pub(crate) mod errors;
pub(crate) mod in_process;
mod limits;
pub(crate) mod measurements;
pub(crate) mod negotiate;
mod pipeline;
mod pretty;
pub(crate) mod query;
pub(crate) mod request_body;
pub(crate) mod request_info;
pub(crate) mod response;
mod syn_filter;
mod websocket;
mod write_timeout;
pub(crate) mod yaml;

pub(crate) use self::audit::{Audit, AuditLevel, AuditTrail, ObjectRef};
pub(crate) use self::connections::Connection;
pub(crate) use self::deadline::Deadline;
pub(crate) use self::limits::{InFlight, Permit, RequestKind};
pub(crate) use self::negotiate::Form;
pub(crate) use self::pipeline::pipeline;
pub(crate) use self::query::Query;
pub(crate) use self::request_info::RequestInfo;
pub(crate) use self::response::ErrorResponse;
