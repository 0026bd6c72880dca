//! See `svcnet_dns::fuzzing::corefile`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_dns::fuzzing::corefile(data));
