//! NetworkPolicies with real packets: a truth table of pods against the API's definition, established
//! connections, spoofing pods, and the messages that users get.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod domains;
mod follow;
mod ingress;
mod probe;
mod relayed;
mod spoof;
mod tiers;
mod told;
mod truth;
