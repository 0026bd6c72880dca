//! The entry point for the fuzzer in `fuzz/`, which the tests run over `fuzz/seeds`.

use crate::heartbeat::{Heartbeat, Key, Status};

/// A frame from the link. A heartbeat survives encoding, and its name is printable.
pub fn heartbeat(data: &[u8]) {
    let key = Key::new(&[0; 32]);
    Heartbeat::foreign_address(data, &key);
    if let Some(heartbeat) = Heartbeat::parse(data, &key) {
        assert!(heartbeat.name.bytes().all(|byte| byte.is_ascii_graphic()));
        assert_eq!(Heartbeat::parse(&heartbeat.encode(&key), &key), Some(heartbeat));
    }

    // The fuzzer cannot find a valid signature.
    if let Some((status, _)) = Status::parse(data) {
        let mut encoded = Vec::new();
        status.encode(&mut encoded);
        assert_eq!(Status::parse(&encoded), Some((status, &[][..])));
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
