//! See `svcnet_ingress::fuzzing::proxy_protocol`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_ingress::fuzzing::proxy_protocol(data));
