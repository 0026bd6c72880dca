//! See `svcnet_cel::fuzzing::expression`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_cel::fuzzing::expression(data));
