//! Reserves the memory for decoding a request's body, or refuses the body.

use serde::de::IgnoredAny;
use svcnet_api::{ApiError, Reason};
use svcnet_apiserver_object::{decode, protobuf, size, weight};
use svcnet_store::Entry;

use crate::job::Job;

/// The weight that a body which is not stored may have beyond its length.
const UNSTORED_WEIGHT_MAX: usize = 1 << 20;
/// The memory of the YAML parser for each byte of its input, if it has to buffer all of it.
const YAML_PARSER_FACTOR: usize = 64;
/// The memory of the YAML parser at its own limit of events, which aliases can reach in a short text.
const YAML_PARSER_BYTES_MAX: usize = 64 << 20;

/// Reserves memory for a body that is an object or a patch. If the stored object already exceeds
/// `weight_max`, the body may be as heavy as that object.
pub async fn reserve_for_object(
    job: &Job,
    media: &str,
    body: &[u8],
    weight_max: usize,
    stored: impl Fn() -> Option<Entry>,
) -> Result<(), ApiError> {
    let mut weight = weigh(job, media, body, weight_max).await?;
    if weight > weight_max {
        let stored_weight = stored().map_or(0, |entry| weight::of_json(&entry.value, usize::MAX));
        if stored_weight <= weight_max {
            return Err(size::weight_limit_error(weight_max));
        }
        weight = weigh(job, media, body, stored_weight).await?;
        if weight > stored_weight {
            return Err(size::weight_limit_error(weight_max));
        }
    }

    job.prepare_write(weight, stored()).await
}

/// Reserves memory for a body that is not stored, such as a review or the options of a deletion. The limit is
/// low, because every authenticated user may send some of these requests.
pub async fn reserve_for_unstored(
    job: &Job,
    media: &str,
    body: &[u8],
    stored: Option<Entry>,
) -> Result<(), ApiError> {
    let weight_max = body.len() + UNSTORED_WEIGHT_MAX;
    let weight = weigh(job, media, body, weight_max).await?;
    if weight > weight_max {
        let message = "Request entity too large: the body has far more fields and items than its kind has; \
            remove the unknown fields";
        return Err(ApiError::new(Reason::RequestEntityTooLarge, message));
    }

    job.prepare_write(weight, stored).await
}

async fn weigh(job: &Job, media: &str, body: &[u8], max: usize) -> Result<usize, ApiError> {
    job.pace(body.len()).await;
    if media == decode::PROTOBUF {
        return Ok(protobuf::weight(body, max));
    }

    // The decoder of YAML tries JSON first.
    let json_weight = weight::of_json(body, max);
    if !decode::is_yaml(media) || json_weight > max || serde_json::from_slice::<IgnoredAny>(body).is_ok() {
        return Ok(json_weight);
    }

    let may_have_aliases = body.contains(&b'&') && body.contains(&b'*');
    let parser_bytes = if may_have_aliases {
        YAML_PARSER_BYTES_MAX
    } else {
        body.len() * YAML_PARSER_FACTOR
    };
    job.reserve_for_parser(parser_bytes).await?;

    Ok(weight::of_yaml(body, max).max(json_weight))
}
