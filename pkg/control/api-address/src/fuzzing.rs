//! The entry point for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.

use crate::heartbeat::Heartbeat;

/// A frame from the link. A heartbeat survives encoding, and its name is printable.
pub fn heartbeat(data: &[u8]) {
    if let Some(heartbeat) = Heartbeat::parse(data) {
        assert!(heartbeat.name.bytes().all(|byte| byte.is_ascii_graphic()));
        assert_eq!(Heartbeat::parse(&heartbeat.encode()), Some(heartbeat));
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
        over_seeds("api_heartbeat", heartbeat);
    }
}
