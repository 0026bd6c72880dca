//! See `svcnet_lan_names::fuzzing::lan_names`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_lan_names::fuzzing::lan_names(data));
