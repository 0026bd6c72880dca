//! Fields of the `scale` subresource.

use serde_json::Value;

use crate::fields::Fields as _;

/// The desired number of replicas, which a Scale omits if it is zero.
pub fn replicas(scale: &Value) -> i32 {
    let replicas = scale["spec"].number("replicas");
    i32::try_from(replicas.max(0)).unwrap_or(i32::MAX)
}
