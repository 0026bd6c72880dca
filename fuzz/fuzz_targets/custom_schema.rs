//! See `svcnet_crd::schema::fuzzing::custom_schema`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| svcnet_crd::schema::fuzzing::custom_schema(data));
