//! See `svcnet_wireguard::userspace::fuzzing::offload`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_wireguard::userspace::fuzzing::offload(data));
