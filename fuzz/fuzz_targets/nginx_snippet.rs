//! See `svcnet_ingress::fuzzing::snippet`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_ingress::fuzzing::snippet(data));
