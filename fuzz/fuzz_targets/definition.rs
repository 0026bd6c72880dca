//! See `svcnet_crd::definition::fuzzing::definition`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_crd::definition::fuzzing::definition(data));
