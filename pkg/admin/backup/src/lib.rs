//! Scheduled snapshots, and the backup of a host in one file.
//!
//! | module | job |
//! |---|---|
//! | `schedule` | the role that writes snapshots, and deletes old ones |
//! | `archive` | the format of a backup: reads, writes, packs and unpacks it |
//! | `contents` | the table of contents, and which paths it may have |
//! | `collect`, `snapshot` | find a host's files, and get the objects of its cluster |
//! | `settings_files` | reads config.yaml and registries.yaml |
//! | `images` | finds the image archives, which a backup omits |
//! | `create` | `svcnet backup` |
//! | `restore` | `svcnet restore` |
//! | `space`, `disks`, `new_file` | keep all of them from filling a disk, missing it, or replacing a file |

mod archive;
mod collect;
mod contents;
mod create;
mod disks;
mod images;
mod new_file;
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
pub use disks::require_destination;
pub use restore::{Plan, RestoreOptions, Scope};
pub use schedule::{Schedule, ScheduledSnapshots, Source, scheduled_snapshots};
