//! Compresses the definitions of the Gateway API for inclusion in the binary.

use std::error::Error;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;

const DEFINITIONS: &str = "gateway-api/standard-v1.6.1.yaml";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={DEFINITIONS}");

    let out = File::create(Path::new(&std::env::var("OUT_DIR")?).join("gateway-api.yaml.gz"))?;
    let mut encoder = GzEncoder::new(out, Compression::best());
    encoder.write_all(&fs::read(DEFINITIONS)?)?;
    encoder.finish()?;
    Ok(())
}
