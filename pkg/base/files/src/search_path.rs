//! Searches `PATH` for programs.

use std::ffi::OsStr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// The paths at which a shell would look for a program, in order. They need not exist.
pub fn candidates(program: &str) -> Vec<PathBuf> {
    let Some(path) = env::var_os("PATH") else {
        return Vec::new();
    };
    env::split_paths(&path).map(|dir| dir.join(program)).collect()
}

/// The absolute directories in a value of `PATH`, followed by the fallbacks that it lacks. A service manager
/// may have kept it short.
pub fn with_fallbacks(path: &OsStr, fallbacks: &[&str]) -> Vec<PathBuf> {
    let mut directories: Vec<PathBuf> = env::split_paths(path).filter(|dir| dir.is_absolute()).collect();
    for dir in fallbacks.iter().map(PathBuf::from) {
        if !directories.contains(&dir) {
            directories.push(dir);
        }
    }

    directories
}

/// Whether the path is a regular file that some user may execute.
pub fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}
