//! See `svcnet_lab_kubelet::server::fuzzing::spdy`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_lab_kubelet::server::fuzzing::spdy(data));
