//! Encodes a response as its client requests, and counts its memory until it is sent.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use http::header::CONTENT_ENCODING;
use http::{HeaderMap, HeaderValue};

use super::body::Gzip;
use super::pretty::Pretty;
use super::response::{self, ResponseInfo, charged};
use super::{negotiate, yaml};

/// Smaller bodies are not compressed (kube-apiserver's limit).
const GZIP_MIN: usize = 128 << 10;
/// The memory of a compressor, or of the buffers of an indented body.
const ENCODER_BYTES: usize = 512 << 10;

#[derive(Debug, Clone, Copy)]
pub(super) struct Encoding {
    is_gzip: bool,
    is_yaml: bool,
}

impl Encoding {
    pub(super) fn of(request: &HeaderMap) -> Self {
        Self {
            is_gzip: negotiate::gzip(request),
            is_yaml: negotiate::yaml(request),
        }
    }

    pub(super) async fn apply(self, mut response: Response, info: ResponseInfo) -> Response {
        // A watch is always JSON, and reserves the memory of its events itself.
        if info.events {
            return response;
        }

        let endpoint_length = response::length(&response);
        if self.is_yaml {
            response = yaml::convert(response, info.allowance.as_ref()).await;
        }
        let length = response::length(&response);
        let mut unreserved = match info.download {
            Some(_) => length.saturating_sub(endpoint_length),
            None => length,
        };

        if info.is_pretty && !self.is_yaml {
            response = response.map(|body| Body::new(Pretty::new(body)));
            unreserved += ENCODER_BYTES;
        }
        if self.is_gzip && length >= GZIP_MIN && !response.headers().contains_key(CONTENT_ENCODING) {
            let gzip = HeaderValue::from_static("gzip");
            response.headers_mut().insert(CONTENT_ENCODING, gzip);
            response = response.map(|body| Body::new(Gzip::new(body)));
            unreserved += ENCODER_BYTES;
        }

        if let Some(download) = info.download {
            response = charged(response, download);
        }
        if let Some(allowance) = info.allowance
            && unreserved > 0
        {
            let mut download = allowance.download();
            download.resize(unreserved);
            response = charged(response, Arc::new(download));
        }
        response
    }
}
