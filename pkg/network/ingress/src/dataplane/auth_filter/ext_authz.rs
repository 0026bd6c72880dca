//! The messages of Envoy's `envoy.service.auth.v3.Authorization`, with the fields that svcnet uses.

use prost::Message;

pub(super) const CHECK_PATH: &str = "/envoy.service.auth.v3.Authorization/Check";

#[derive(Message)]
pub(super) struct CheckRequest {
    #[prost(message, required, tag = "1")]
    pub(super) attributes: AttributeContext,
}

#[derive(Message)]
pub(super) struct AttributeContext {
    #[prost(message, required, tag = "1")]
    pub(super) source: Peer,
    #[prost(message, required, tag = "4")]
    pub(super) request: Request,
    #[prost(message, optional, tag = "12")]
    pub(super) tls_session: Option<TlsSession>,
}

#[derive(Message)]
pub(super) struct Peer {
    #[prost(message, required, tag = "1")]
    pub(super) address: Address,
}

#[derive(Message)]
pub(super) struct Address {
    #[prost(message, required, tag = "1")]
    pub(super) socket_address: SocketAddress,
}

#[derive(Message)]
pub(super) struct SocketAddress {
    #[prost(string, tag = "2")]
    pub(super) address: String,
}

#[derive(Message)]
pub(super) struct TlsSession {
    #[prost(string, tag = "1")]
    pub(super) sni: String,
}

#[derive(Message)]
pub(super) struct Request {
    #[prost(message, required, tag = "1")]
    pub(super) time: Timestamp,
    #[prost(message, required, tag = "2")]
    pub(super) http: HttpRequest,
}

#[derive(Message)]
pub(super) struct Timestamp {
    #[prost(int64, tag = "1")]
    pub(super) seconds: i64,
    #[prost(int32, tag = "2")]
    pub(super) nanos: i32,
}

#[derive(Message)]
pub(super) struct HttpRequest {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) method: String,
    /// A map has the same encoding as a list of its entries.
    #[prost(message, repeated, tag = "3")]
    pub(super) headers: Vec<Entry>,
    /// The path and the query.
    #[prost(string, tag = "4")]
    pub(super) path: String,
    #[prost(string, tag = "5")]
    pub(super) host: String,
    #[prost(string, tag = "6")]
    pub(super) scheme: String,
    /// The length of the body, or -1 if it is unknown.
    #[prost(int64, tag = "9")]
    pub(super) size: i64,
    #[prost(string, tag = "11")]
    pub(super) body: String,
    /// The body, if it is not UTF-8.
    #[prost(bytes = "vec", tag = "12")]
    pub(super) raw_body: Vec<u8>,
}

/// An entry of a map of strings, or a `QueryParameter`.
#[derive(Message)]
pub(super) struct Entry {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}

#[derive(Message)]
pub(super) struct CheckResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) status: Option<Status>,
    #[prost(message, optional, tag = "2")]
    pub(super) denied_response: Option<DeniedResponse>,
    #[prost(message, optional, tag = "3")]
    pub(super) ok_response: Option<OkResponse>,
    #[prost(message, optional, tag = "5")]
    pub(super) error_response: Option<DeniedResponse>,
}

/// A `google.rpc.Status` or an `envoy.type.v3.HttpStatus`.
#[derive(Message)]
pub(super) struct Status {
    #[prost(int32, tag = "1")]
    pub(super) code: i32,
}

#[derive(Message)]
pub(super) struct DeniedResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) status: Option<Status>,
    #[prost(message, repeated, tag = "2")]
    pub(super) headers: Vec<HeaderValueOption>,
    #[prost(string, tag = "3")]
    pub(super) body: String,
}

#[derive(Message)]
pub(super) struct OkResponse {
    #[prost(message, repeated, tag = "2")]
    pub(super) headers: Vec<HeaderValueOption>,
    #[prost(string, repeated, tag = "5")]
    pub(super) headers_to_remove: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    pub(super) response_headers_to_add: Vec<HeaderValueOption>,
    #[prost(message, repeated, tag = "7")]
    pub(super) query_parameters_to_set: Vec<Entry>,
    #[prost(string, repeated, tag = "8")]
    pub(super) query_parameters_to_remove: Vec<String>,
}

#[derive(Message)]
pub(super) struct HeaderValueOption {
    #[prost(message, required, tag = "1")]
    pub(super) header: HeaderValue,
    /// This deprecated field takes precedence over `append_action`.
    #[prost(message, optional, tag = "2")]
    pub(super) append: Option<bool>,
    #[prost(int32, tag = "3")]
    pub(super) append_action: i32,
}

#[derive(Message)]
pub(super) struct HeaderValue {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) raw_value: Vec<u8>,
}

/// The values of `HeaderValueOption::append_action`, except the default, which appends.
pub(super) mod append_action {
    pub(crate) const ADD_IF_ABSENT: i32 = 1;
    pub(crate) const OVERWRITE_IF_EXISTS_OR_ADD: i32 = 2;
    pub(crate) const OVERWRITE_IF_EXISTS: i32 = 3;
}
