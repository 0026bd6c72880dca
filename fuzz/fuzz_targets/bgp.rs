//! See `svcnet_announcer::fuzzing::bgp`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_announcer::fuzzing::bgp(data));
