//! See `svcnet_admission::fuzzing::admission`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_admission::fuzzing::admission(data));
