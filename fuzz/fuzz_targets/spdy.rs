//! See `svcnet_streams::spdy::fuzzing::spdy`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_streams::spdy::fuzzing::spdy(data));
