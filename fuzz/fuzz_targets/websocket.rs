//! See `svcnet_websocket::fuzzing::frames`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_websocket::fuzzing::frames(data));
