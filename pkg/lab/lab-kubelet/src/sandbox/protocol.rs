//! The protocol between the agent and a supervisor: one request per connection.
//!
//! A request carries descriptors, and ends when the client shuts down its half of the connection. The
//! supervisor closes its half after the response.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use svcnet_netlink::descriptors;

use super::directory::Directory;

/// Clients send their request immediately; a stopped client must not block the supervisor.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// The connection is closed when the container exits.
    Wait,
    /// Signals the main process. The response is empty, or an error.
    Signal(i32),
    /// Runs a program. Carries a pipe for a startup error and, unless it has a terminal, three streams. The
    /// responses are the other end of the terminal, if it has one, and finally its
    /// [`crate::container::Exit`].
    Exec { command: Vec<String>, terminal: bool },
    /// Attaches a client. Carries a pipe for each stream: `false` for stdout, `true` for stderr. The response
    /// is the container's stdin or terminal, if it has one and the client requested it.
    Attach { stdin: bool, streams: Vec<bool> },
}

impl Request {
    pub(super) fn send(&self, to: &Directory, fds: &[BorrowedFd<'_>]) -> io::Result<UnixStream> {
        let mut connection = to.connect()?;
        descriptors::send(&connection, fds)?;
        connection.write_all(&serde_json::to_vec(self)?)?;
        connection.shutdown(Shutdown::Write)?;
        Ok(connection)
    }

    pub(super) fn receive(connection: &mut UnixStream) -> io::Result<(Self, Vec<OwnedFd>)> {
        connection.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let fds = descriptors::receive(connection)?;
        let mut text = Vec::new();
        connection.read_to_end(&mut text)?;
        Ok((serde_json::from_slice(&text)?, fds))
    }
}
