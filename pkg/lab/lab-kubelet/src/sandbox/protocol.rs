//! What the agent asks of a supervisor: one request for each connection.
//!
//! A request comes with descriptors, and ends with the client's half of the connection. The supervisor closes its half when all is said.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use svcnet_netlink::descriptors;

use super::directory::Directory;

/// Clients send their request at once; a stopped one must not hold the supervisor.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// The connection ends with the container.
    Wait,
    /// To the first process. The answer is empty, or an error.
    Signal(i32),
    /// Comes with a pipe for an error at the start, and, unless it has a terminal, three streams. The answers are the other end of the
    /// terminal, if it has one, and at the end its [`crate::container::Exit`].
    Exec { command: Vec<String>, terminal: bool },
    /// Comes with a pipe for each stream: `false` for the output, `true` for the error output. The answer is the container's input or terminal,
    /// if it has one and the client wants it.
    Attach { stdin: bool, streams: Vec<bool> },
}

impl Request {
    pub(super) fn send(&self, to: &Directory, with: &[BorrowedFd<'_>]) -> io::Result<UnixStream> {
        let mut connection = to.connect()?;
        descriptors::send(&connection, with)?;
        connection.write_all(&serde_json::to_vec(self)?)?;
        connection.shutdown(Shutdown::Write)?;
        Ok(connection)
    }

    pub(super) fn receive(connection: &mut UnixStream) -> io::Result<(Self, Vec<OwnedFd>)> {
        connection.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let with = descriptors::receive(connection)?;
        let mut text = Vec::new();
        connection.read_to_end(&mut text)?;
        Ok((serde_json::from_slice(&text)?, with))
    }
}
