//! Installs, upgrades and removes svcnet on a host.
//!
//! | module | what |
//! |---|---|
//! | `install` | `svcnet install`: observe the host, derive the desired files, plan, apply, and roll back |
//! | `upgrade` | `svcnet upgrade`: obtains a binary, and lets that binary install itself |
//! | `remove` | `svcnet stop` and `svcnet uninstall` |
//! | `start`, `shutdown` | `svcnet start`, and what the services do before the host shuts down |
//! | [`test_pod`] | checks that a pod on this node responds through a Service |
//! | `host` | the service manager, svcnet binaries, settings, etcd, and the record of the installation |
//!
//! Every command can be interrupted and repeated. Files are replaced atomically, and plans follow from what
//! is on the disk. The only state in between is the record: before an upgrade changes a running service, it
//! saves there what a rollback needs.

mod host;
mod install;
mod remove;
mod shutdown;
mod start;
pub mod test_pod;
mod upgrade;

pub use host::record::is_in_progress;
pub use host::{Build, Environment, Role, SettingsReader, installed_config_file};
pub use install::{InstallRequest, install, install_binary};
pub use remove::{RemoveRequest, stop, uninstall};
pub use shutdown::prepare_shutdown;
pub use start::start;
pub use upgrade::{UpgradeRequest, upgrade};
