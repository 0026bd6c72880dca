//! Replaces a running process, for containers: a DaemonSet with `maxSurge` starts the new pod before it
//! deletes the old one.
//!
//! The successor connects and sends a byte. The running process stops its roles, offers its parts, and
//! replies with a byte. The connection stays open, so that the replaced process notices if its successor
//! exits.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use tokio::io::AsyncReadExt as _;

use crate::address::{self, Address};

/// Roles stop within 10 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const NAME: &str = "replace";

/// The connection to the process that this one has replaced. It must stay open until this process exits.
#[derive(Debug)]
pub struct Predecessor {
    _stream: std::os::unix::net::UnixStream,
}

/// A process that waits for this one to stop its roles.
#[derive(Debug)]
pub struct Successor(std::os::unix::net::UnixStream);

/// Accepts the request of a successor.
#[derive(Debug)]
pub struct Listener(tokio::net::UnixListener);

/// Requests that the running process, if there is one, stops its roles, and waits until it has.
pub async fn request(run_dir: &Path) -> io::Result<Option<Predecessor>> {
    let Some(stream) = Address::named(run_dir, NAME).connect() else {
        return Ok(None);
    };

    // The peer blocks until this byte arrives, so it must not wait for the runtime.
    (&stream).write_all(&[0])?;
    stream.set_nonblocking(true)?;
    let mut stream = tokio::net::UnixStream::from_std(stream)?;
    tokio::time::timeout(STOP_TIMEOUT, stream.read_u8()).await??;

    let stream = stream.into_std()?;
    Ok(Some(Predecessor { _stream: stream }))
}

impl Listener {
    /// Must be called in a tokio runtime.
    pub fn open(run_dir: &Path) -> io::Result<Self> {
        let listener = Address::named(run_dir, NAME).listen()?;
        address::register(listener).map(Self)
    }

    pub async fn accept(self) -> Successor {
        Successor(crate::terminate::accept_request(&self.0).await)
    }
}

impl Successor {
    /// Notifies the successor that the roles have stopped and their ports are free.
    pub fn proceed(&self) {
        _ = (&self.0).write_all(&[0]);
    }

    /// Completes when the successor exits.
    pub async fn exited(self) {
        if self.0.set_nonblocking(true).is_err() {
            return;
        }
        if let Ok(mut stream) = tokio::net::UnixStream::from_std(self.0) {
            _ = stream.read_u8().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_replaced_process_notices_when_its_successor_exits() {
        let dir = tempfile::tempdir().unwrap();
        assert!(request(dir.path()).await.unwrap().is_none());

        let listener = Listener::open(dir.path()).unwrap();
        let replaced = tokio::spawn(async {
            let successor = listener.accept().await;
            successor.proceed();
            successor.exited().await;
        });

        let predecessor = request(dir.path()).await.unwrap().unwrap();
        assert!(!replaced.is_finished());
        assert!(request(dir.path()).await.unwrap().is_none(), "replaced once");

        drop(predecessor);
        replaced.await.unwrap();
    }
}
