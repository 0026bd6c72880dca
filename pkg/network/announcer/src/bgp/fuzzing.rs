//! The entry point for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.
#![allow(clippy::expect_used, reason = "panics are findings")]

use super::message::{LENGTH_MAX, Message};

/// A router's stream. Each message consumes input, and an OPEN survives encoding.
pub fn bgp(mut data: &[u8]) {
    while let Ok(Some((message, length))) = Message::parse(data) {
        assert!((19..=LENGTH_MAX).contains(&length));
        data = &data[length..];

        // svcnet itself sends one or two families.
        if let Message::Open(open) = &message
            && (1..=2).contains(&open.families.len())
        {
            let again = Message::parse(&open.encode()).expect("a valid message");
            assert_eq!(again.map(|(again, _)| again), Some(message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    include!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fuzz/over_seeds.rs"
    ));

    #[test]
    fn seeds_pass() {
        over_seeds("bgp", bgp);
    }
}
