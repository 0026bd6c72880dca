//! The responses of webhooks, whose memory counts against the budget of the request that calls them.
//!
//! A call does not wait for memory, which would use up its timeout.

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use svcnet_apiserver_budget::Budget;
use svcnet_apiserver_object::weight;

/// Why a call of a webhook has no result.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallError {
    Failed(String),
    /// The server has no memory for the response. That is not a failure of the webhook.
    Overloaded,
}

/// A response that needs no more than this, in bytes, is covered by any reservation.
const SMALL_BYTES_MAX: usize = 64 << 10;

impl CallError {
    #[must_use]
    pub fn with_prefix(self, prefix: &str) -> Self {
        match self {
            Self::Failed(message) => Self::Failed(format!("{prefix}{message}")),
            Self::Overloaded => Self::Overloaded,
        }
    }
}

impl From<String> for CallError {
    fn from(message: String) -> Self {
        Self::Failed(message)
    }
}

pub(super) async fn read(budget: &Budget, mut body: Incoming, bytes_max: usize) -> Result<Bytes, CallError> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| error.to_string())?;
        let data = frame.into_data().unwrap_or_default();
        let length = bytes.len() + data.len();
        if length > bytes_max {
            return Err(format!("the response is larger than {bytes_max} bytes").into());
        }

        // The buffer doubles when it grows.
        reserve(budget, 2 * length)?;
        bytes.extend_from_slice(&data);
    }

    Ok(bytes.into())
}

/// Reserves the memory for decoding JSON that a webhook has sent, or refuses it.
pub async fn reserve_for_response(budget: &Budget, json: &[u8]) -> Result<(), CallError> {
    let job = budget.job();
    job.pace(json.len()).await;

    // A stored object may be heavier than the limit, and a conversion returns all of it.
    let weight_max = budget.weight_max().max(job.heaviest_read() + SMALL_BYTES_MAX);
    let weight = weight::of_json(json, weight_max);
    if weight > weight_max {
        return Err(CallError::Failed(format!(
            "the response has so many fields and items that it needs more than {} MiB when decoded",
            weight_max >> 20
        )));
    }

    // Once for the decoded response, and once for the values that are copied into the object.
    reserve(budget, 2 * weight)
}

fn reserve(budget: &Budget, bytes: usize) -> Result<(), CallError> {
    if bytes <= SMALL_BYTES_MAX || budget.job().try_reserve(bytes) {
        return Ok(());
    }
    Err(CallError::Overloaded)
}
