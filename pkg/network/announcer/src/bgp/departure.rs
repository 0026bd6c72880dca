//! Tells a node that leaves from one that restarts, although both get SIGTERM.

use std::path::{Path, PathBuf};

/// If this file exists when the announcer stops, routers drop the node's routes at once, even with graceful
/// restart. The next announcer removes it.
pub fn departure_file(run_dir: &Path) -> PathBuf {
    run_dir.join("departing")
}
