//! Managed etcd: svcnet runs a stock etcd on each server, and secures, grows, shrinks and recovers the
//! cluster.
//!
//! # Layout
//! | in `DATA-DIR/etcd` | content |
//! |---|---|
//! | `state.json` | the phase, this member's identity, the generation, and the known members (`record`) |
//! | `tls/` | etcd's own CA with its key, and this host's certificates (`tls`) |
//! | `data/` | etcd's data directory |
//! | `lock` | locked by the running etcd, whose standard input it is (`process`) |
//! | `server.lock` | locked by the server, or by a command that needs it to be stopped |
//! | `service` | exists if a service runs etcd; otherwise the server does |
//! | `etcd.log` | etcd's standard error, with a line for each start (`crash`) |
//! | `other-cluster.json` | why this host founds no cluster, or the permission to (`other_cluster`) |
//! | `refusal.txt` | the error of the last such start, for the installer |
//! | `founding/` | a cluster that is not in place yet |
//! | `before-TIME/` | what a conversion, a reset or a rejoin has replaced |
//!
//! etcd never stops with the server. The modules in `plan` make all decisions, from the files and from a
//! `view` of the members. The others observe and apply.
//!
//! # Founding
//! `--cluster-init`, the conversion of the embedded store and `svcnet etcd reset` share one path
//! (`founding`):
//!
//! 1. Create a CA in `founding/`, and start a private etcd there, on loopback.
//! 2. Restore the snapshot, if there is one, verify it, and stop that etcd.
//! 3. Commit: write the phase `member`, marked as pending.
//! 4. Move the previous store aside and the new one into place, and remove the mark.
//!
//! After a crash before 3, the previous store is in use and `founding/` is deleted. After 3, the next start
//! finishes 4, and no etcd runs until then.
//!
//! # Joining
//! 1. Get the CA, the members and the settings from a server, with the servers' token (`peers`).
//! 2. Take the maintenance lock, a key on an etcd lease, and add a learner. Record its ID, and start etcd.
//! 3. Promote the learner once it has caught up and that server reaches both of its ports.
//! 4. Commit: write the phase `member`. Release the lock.
//!
//! Members remove any learner while the lock is free, so a joiner that is killed before 3 leaves nothing. A
//! restarted joiner with data may be a voter that the quorum needs. It therefore starts its etcd, and deletes
//! the data only when the cluster confirms that it is no member.
//!
//! # Exclusion
//! A removed member is missing from a linearizable list of the members. One that a reset has left behind
//! cannot reach the new cluster, which has another CA, but could form a quorum with its like. So while a
//! member is unreachable, servers ask its API for its generation, and a higher one excludes them. An excluded
//! server stops its etcd, keeps its data, and exits. Until old members reach the new cluster's API, they
//! cannot know of it.
//!
//! # Split clusters
//! Separate resets, or a restored backup, can leave two clusters that both have writes. Servers ask
//! unreachable and former members for the ID of their cluster, and report another one. Only the administrator
//! can choose between them.
//!
//! # What will not scale
//! Each server polls every member every two seconds.

mod cluster;
mod config;
mod crash;
mod directory;
mod exclusion;
mod founding;
mod fsync;
mod inspect;
mod join;
mod maintenance;
mod other_cluster;
mod peers;
mod plan;
mod process;
mod program;
mod record;
mod removal;
mod report;
mod reset;
mod revisions;
mod runner;
mod start;
mod supervisor;
mod tls;
mod view;

pub use config::{Config, DatastoreMode, ServerData};
pub use directory::{Directory, RESTORED_SNAPSHOT};
pub use exclusion::{detect_exclusion, detect_exclusion_at};
pub use founding::BootstrappedCluster;
pub use inspect::{datastore, inspect, inspect_restored};
pub use other_cluster::{allow_new_cluster, take_refusal};
pub use process::{abort, stop};
pub use record::Phase;
pub use removal::{check_leave, force_rejoin, leave, rejoin, remove};
pub use report::{Alarm, Member, Problem, Report, Role, State};
pub use reset::reset;
pub use runner::run;
pub use start::start;
pub use supervisor::{Handle, Supervisor};

/// etcd's port for clients (IANA).
pub const CLIENT_PORT: u16 = 2379;
/// etcd's port for other members (IANA).
pub const PEER_PORT: u16 = 2380;
/// The route of the API server that returns the [`Report`].
pub const REPORT_PATH: &str = "/svcnet/v1/etcd";
/// How often a server queries the members for its [`Report`].
pub const REPORT_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);
