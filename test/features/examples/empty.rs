//! A package needs a target. Neither `cargo build` nor `test/unit` builds an example.

fn main() {}
