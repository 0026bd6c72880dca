//! Compiles the program of the sandbox image for the target, with the C compiler that ring needs anyway.

use std::env;
use std::error::Error;
use std::path::Path;

const SOURCE: &str = "sandbox/pause.c";
/// These override the flags of the environment, which are meant for code that has a C library.
const FLAGS: [&str; 11] = [
    "-Os",
    "-g0",
    "-s",
    "-static",
    "-no-pie",
    "-fno-pie",
    "-fno-lto",
    "-fno-stack-protector",
    "-fno-asynchronous-unwind-tables",
    "-fno-unwind-tables",
    "-Wl,--build-id=none",
];
/// The architectures for which the source has its own entry point and system calls.
const FREESTANDING: [&str; 2] = ["x86_64", "aarch64"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");

    let mut compiler = cc::Build::new().try_get_compiler()?.to_command();
    compiler.args(FLAGS);

    let architecture = env::var("CARGO_CFG_TARGET_ARCH")?;
    if FREESTANDING.contains(&architecture.as_str()) {
        // Without the last two flags, the linker pads the file to several pages.
        compiler.args([
            "-ffreestanding",
            "-nostdlib",
            "-Wl,-z,noseparate-code",
            "-Wl,-z,norelro",
        ]);
    }

    let out_dir = env::var("OUT_DIR")?;
    let program = Path::new(&out_dir).join("pause");
    let status = compiler.arg(SOURCE).arg("-o").arg(program).status()?;
    if !status.success() {
        return Err(format!("{compiler:?}: {status}").into());
    }
    Ok(())
}
