//! See `svcnet_api_address::fuzzing::heartbeat`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_api_address::fuzzing::heartbeat(data));
