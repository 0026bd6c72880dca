//! Embeds the commit for `svcnet version`, sets linker options, and warns about builds without the flags in
//! `.cargo/config.toml`.

use std::env;
use std::path::Path;
use std::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The paths that the binary is built from.
const SOURCES: [&str; 5] = ["Cargo.toml", "Cargo.lock", ".cargo", "cmd", "pkg"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if variable_contains("TARGET", "aarch64-unknown-linux-gnu")
        && variable_contains("CARGO_CFG_TARGET_FEATURE", "crt-static")
    {
        link_static_pie();
    }

    // Debug builds omit the commit; otherwise every commit would trigger a rebuild.
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        embed_commit();
        warn_if_dynamic();
        fold_identical_code();
    }
}

fn embed_commit() {
    // In an unpacked archive, git would find an unrelated enclosing repository.
    if !Path::new(ROOT).join(".git").exists() {
        return;
    }

    for path in SOURCES {
        println!("cargo::rerun-if-changed={ROOT}/{path}");
    }

    for name in ["HEAD", "logs/HEAD"] {
        if let Some(file) = git(&["rev-parse", "--path-format=absolute", "--git-path", name])
            && Path::new(&file).exists()
        {
            println!("cargo::rerun-if-changed={file}");
        }
    }

    let Some(commit) = git(&[
        "log",
        "-1",
        "--format=%H %cd",
        "--date=format-local:%Y-%m-%dT%H:%M:%SZ",
    ]) else {
        return;
    };
    let Some((hash, date)) = commit.split_once(' ') else {
        return;
    };

    let mut status = vec!["status", "--porcelain", "--untracked-files=no", "--"];
    status.extend(SOURCES);
    let is_modified = git(&status).is_none_or(|changes| !changes.is_empty());

    println!(
        "cargo::rustc-env=SVCNET_COMMIT={hash}{}",
        if is_modified { "-modified" } else { "" }
    );
    println!("cargo::rustc-env=SVCNET_COMMIT_DATE={date}");
}

/// The output of a git command, if there is git and it succeeds.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git")
        .current_dir(ROOT)
        .env("TZ", "UTC")
        .args(args)
        .output()
        .ok()?;
    if !output.status.success() {
        return None;
    }

    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.trim().to_string())
}

fn variable_contains(name: &str, part: &str) -> bool {
    env::var(name).is_ok_and(|value| value.contains(part))
}

fn warn_if_dynamic() {
    if variable_contains("CARGO_CFG_TARGET_ENV", "gnu")
        && !variable_contains("CARGO_CFG_TARGET_FEATURE", "crt-static")
    {
        println!(
            "cargo::warning=this svcnet needs shared libraries, starts slower and uses more memory than the \
             released one: docs/install.md gives the flags for `cargo install`"
        );
    }
}

/// Links a static PIE on arm64, where rustc passes `-static -no-pie`.
///
/// Adding `-static-pie` to these selects startup code that does not relocate, so a spec file replaces them.
/// The code is compiled for a fixed address (see `.cargo/config.toml`), but on arm64 it still uses only
/// relative addresses. `-z text` makes any exception a link error.
fn link_static_pie() {
    const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/link");

    let linker = env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    let prints = |argument: &str, part: &str| {
        let output = Command::new(&linker).arg(argument).output();
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains(part))
    };
    let is_supported = prints("-dumpspecs", "static-pie")
        && prints("-print-file-name=rcrt1.o", "/")
        && prints("-Wl,--version", "GNU ld ")
        && !selects_linker();
    if !is_supported {
        println!(
            "cargo::warning=this svcnet has a fixed address: a static PIE needs GCC, GNU ld and rcrt1.o"
        );
        return;
    }

    println!("cargo::rerun-if-changed={FILES}");
    println!("cargo::rustc-link-arg-bins=-specs={FILES}/static-pie.specs");
    println!("cargo::rustc-link-arg-bins=-T{FILES}/constants.ld");
    println!("cargo::rustc-link-arg-bins=-Wl,-z,text");
}

/// Whether the compiler's flags select a linker.
fn selects_linker() -> bool {
    ["linker", "fuse-ld", "link-self-contained"]
        .iter()
        .any(|flag| variable_contains("CARGO_ENCODED_RUSTFLAGS", flag))
}

/// Has the linker merge functions with identical machine code, mostly instances of generic code.
///
/// GNU ld lacks the option, so it is only passed to rustc's own LLD: the default linker on x86-64 in
/// toolchains from rustup, but not in those of most distributions.
fn fold_identical_code() {
    const TARGET: &str = "x86_64-unknown-linux-gnu";

    let has_other_linker = env::var_os("RUSTC_LINKER").is_some() || selects_linker();
    if has_other_linker || !env::var("TARGET").is_ok_and(|target| target == TARGET) {
        return;
    }

    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let Ok(output) = Command::new(rustc).args(["--print", "sysroot"]).output() else {
        return;
    };
    let sysroot = Path::new(String::from_utf8_lossy(&output.stdout).trim()).to_path_buf();
    if sysroot
        .join(format!("lib/rustlib/{TARGET}/bin/gcc-ld/ld.lld"))
        .exists()
    {
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    }
}
