//! Scheduled snapshots, and the backup of a host in one file.
//!
//! | module | job |
//! |---|---|
//! | `schedule` | the role that writes snapshots, and deletes old ones |
//! | `archive` | the format of a backup: reads, writes, packs and unpacks it |
//! | `contents` | the table of contents, and which paths it may have |
//! | `collect`, `snapshot` | find a host's files, and get the objects of its cluster |
//! | `settings_files` | reads config.yaml and registries.yaml |
//! | `create` | `svcnet backup` |
//! | `restore` | `svcnet restore` |
//! | `space` | keeps all of them from filling the store's disk |

mod archive;
mod collect;
mod contents;
mod create;
mod restore;
mod schedule;
mod settings_files;
mod snapshot;
mod space;
#[cfg(test)]
mod tests;

pub use collect::Host;
pub use contents::Role;
pub use create::{Created, create};
pub use restore::{Plan, RestoreOptions};
pub use schedule::{Schedule, ScheduledSnapshots, Source};
