//! Errors of the store.

use std::path::PathBuf;
use std::sync::Arc;

/// Why a store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use {path}")]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "{path} is in use by another server{}; stop that server, or use another --data-dir",
        process_suffix(.pid)
    )]
    Locked {
        path: PathBuf,
        /// The process id of the other server, if known.
        pid: Option<u32>,
    },
    /// The directory has no `FORMAT` file, and contains the unexpected entry `found`.
    #[error(
        "{path} contains files that do not belong to an svcnet store ({found}); use another --data-dir, or \
            move these files"
    )]
    Foreign { path: PathBuf, found: String },
    /// A later release wrote the store.
    #[error(
        "{path} has the format {found:?}, but this version of svcnet supports only {known:?}: use a \
        newer one"
    )]
    Format {
        /// The format file.
        path: PathBuf,
        found: String,
        known: &'static str,
    },
    #[error(
        "{what} in {path} is encrypted with a key (fingerprint {id}) that is not in {}; restore the key file \
         that belongs to this data. If it is lost, `svcnet store salvage FILE` saves all other objects to a \
         snapshot",
        keys.as_ref().map_or_else(|| "use".to_string(), |keys| keys.display().to_string())
    )]
    Key {
        path: PathBuf,
        /// The key file, if there is one.
        keys: Option<PathBuf>,
        id: String,
        /// One of the objects, such as `secrets default/tls`.
        what: String,
    },
    #[error(
        "the store in {path} is damaged ({why}); it was not changed. Restore a snapshot (svcnet store \
         restore FILE --force) or the directory from a backup. `svcnet store salvage FILE` saves what is \
         readable to a snapshot, and lists what is lost"
    )]
    Damaged { path: PathBuf, why: String },
    /// The readable data is consistent, but ends before the last acknowledged write.
    #[error(
        "the store in {path} has lost acknowledged writes (batches missing at the end of its log: \
         {missing}): the disk lost them, or the files were copied while a server was running. Restore a \
         snapshot (svcnet store restore FILE --force) or the directory from a backup. `svcnet store salvage \
         FILE` saves what is readable to a snapshot, including writes after a damaged part. To discard those \
         and continue without the lost writes, delete {tip}"
    )]
    Cut {
        path: PathBuf,
        /// The number of missing batches.
        missing: u64,
        /// The file with the number of the last acknowledged batch.
        tip: PathBuf,
    },
    #[error("{path} contains no store; --data-dir must be the directory that contains `store`")]
    Missing { path: PathBuf },
    #[error("cannot use etcd (--datastore-endpoint): {0}")]
    Etcd(String),
    #[error(transparent)]
    EtcdTls(#[from] EtcdTlsError),
}

/// Reads may miss acknowledged writes of other servers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot read from the datastore: {0}")]
pub struct SyncError(pub Arc<str>);

fn process_suffix(pid: &Option<u32>) -> String {
    pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// The object does not have the expected revision. `None` if it does not exist.
    #[error("the object has revision {current:?}")]
    Conflict { current: Option<u64> },
    /// An object that the write relies on, or another object of the transaction, does not have the expected
    /// revision.
    #[error("{path} was modified in the meantime")]
    Guard { path: Arc<str> },
    /// The disk has failed, now or earlier.
    #[error("the store cannot write: {0}")]
    Disk(Arc<str>),
    /// The write was not sent.
    #[error("the datastore is unreachable: {0}")]
    Unavailable(Arc<str>),
    /// The write was sent but not acknowledged, so its outcome is unknown.
    #[error("the datastore did not respond, so the write may or may not have been applied: {0}")]
    Unknown(Arc<str>),
    #[error("the store is closed")]
    Closed,
}

#[derive(Debug, thiserror::Error)]
pub enum EtcdTlsError {
    #[error("{path} ({flag}) does not contain a {what} in PEM format: {why}")]
    File {
        path: PathBuf,
        what: &'static str,
        /// The flag that names the file.
        flag: &'static str,
        why: String,
    },
    #[error(
        "the client certificate and key for etcd do not match (--datastore-certfile, --datastore-keyfile)"
    )]
    Pair(#[source] rustls::Error),
    /// An https endpoint without a certificate authority.
    #[error("{0} needs the CA certificate of etcd: set --datastore-cafile")]
    NoAuthority(String),
}
