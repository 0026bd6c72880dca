//! See `svcnet_ingress::fuzzing::look_around`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_ingress::fuzzing::look_around(data));
