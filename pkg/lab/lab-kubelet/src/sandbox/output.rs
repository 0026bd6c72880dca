//! Copies a container's output to the log and to attached clients.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

use anyhow::Context as _;
use jiff::Timestamp;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::unistd::pipe2;
use svcnet_netlink::descriptors;

use super::log::Entries;
use super::program::Streams;

/// Size of the read buffer, in bytes. A larger one would cost memory in every container.
const READ_MAX: usize = 16 << 10;

/// The supervisor's ends of a container's streams.
pub(super) enum StdioEnds {
    Separate {
        input: Option<OwnedFd>,
        output: OwnedFd,
        errors: OwnedFd,
    },
    /// Receives the terminal once the container has one.
    Terminal(UnixStream),
}

impl StdioEnds {
    pub(super) fn new(terminal: bool, stdin: bool) -> io::Result<(Streams, Self)> {
        if terminal {
            let (container_end, supervisor_end) = UnixStream::pair()?;
            return Ok((Streams::Terminal(container_end), Self::Terminal(supervisor_end)));
        }

        let (input, container_input) = if stdin {
            let (container_end, supervisor_end) = pipe2(OFlag::O_CLOEXEC)?;
            (Some(supervisor_end), container_end)
        } else {
            (None, File::open("/dev/null")?.into())
        };

        let (output, container_output) = pipe2(OFlag::O_CLOEXEC)?;
        let (errors, container_errors) = pipe2(OFlag::O_CLOEXEC)?;
        let ends = Self::Separate {
            input,
            output,
            errors,
        };
        Ok((
            Streams::Separate([container_input, container_output, container_errors]),
            ends,
        ))
    }

    /// The container's input and its outputs, once it runs.
    pub(super) fn open(self) -> anyhow::Result<(Option<OwnedFd>, Vec<Output>)> {
        match self {
            Self::Separate {
                input,
                output,
                errors,
            } => Ok((
                input,
                vec![Output::new(output, false)?, Output::new(errors, true)?],
            )),
            Self::Terminal(socket) => {
                let terminal = descriptors::receive(&socket)?
                    .pop()
                    .context("the container has no terminal")?;
                Ok((Some(terminal.try_clone()?), vec![Output::new(terminal, false)?]))
            }
        }
    }
}

/// One stream that the container writes to.
pub(super) struct Output {
    pub(super) from: File,
    pub(super) is_stderr: bool,
    /// Whether all writers have closed the stream.
    pub(super) is_closed: bool,
    entries: Entries,
}

impl Output {
    fn new(from: OwnedFd, is_stderr: bool) -> io::Result<Self> {
        set_nonblocking(&from)?;
        Ok(Self {
            from: from.into(),
            is_stderr,
            is_closed: false,
            entries: Entries::of(if is_stderr { "stderr" } else { "stdout" }),
        })
    }

    /// Reads once, passes the bytes to the clients, and returns entries for the log. None if there is nothing
    /// to read now.
    pub(super) fn read(&mut self, clients: &mut [AttachedClient]) -> Option<Vec<u8>> {
        let mut buffer = [0; READ_MAX];
        let now = Timestamp::now();
        let bytes = match self.from.read(&mut buffer) {
            Ok(count) => &buffer[..count],
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                return None;
            }
            // This is how a terminal reports that no process has it open.
            Err(_) => &[],
        };

        for client in clients
            .iter_mut()
            .filter(|client| client.is_stderr == self.is_stderr)
        {
            client.add(bytes);
        }

        if bytes.is_empty() {
            self.is_closed = true;
            return Some(self.entries.finish(now));
        }
        Some(self.entries.add(bytes, now))
    }
}

/// A client's copy of a stream.
pub(super) struct AttachedClient {
    pub(super) to: File,
    pub(super) is_stderr: bool,
    /// Output that the client has not read yet.
    pending: Vec<u8>,
    is_disconnected: bool,
}

impl AttachedClient {
    pub(super) fn new(to: OwnedFd, is_stderr: bool) -> io::Result<Self> {
        set_nonblocking(&to)?;
        Ok(Self {
            to: to.into(),
            is_stderr,
            pending: Vec::new(),
            is_disconnected: false,
        })
    }

    /// Whether the client must read before the container may write more.
    pub(super) fn has_backlog(&self) -> bool {
        !self.pending.is_empty() && !self.is_disconnected
    }

    pub(super) fn is_disconnected(&self) -> bool {
        self.is_disconnected
    }

    pub(super) fn close(&mut self) {
        self.is_disconnected = true;
    }

    /// Writes as much as the client accepts.
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
        while !self.pending.is_empty() {
            match self.to.write(&self.pending) {
                Ok(count) => {
                    self.pending.drain(..count);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.is_disconnected = error.kind() != io::ErrorKind::WouldBlock;
                    return;
                }
            }
        }

        self.pending = Vec::new();
    }
}

pub(super) fn set_nonblocking(descriptor: impl AsFd) -> nix::Result<()> {
    let flags = OFlag::from_bits_retain(fcntl(&descriptor, FcntlArg::F_GETFL)?);
    fcntl(&descriptor, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK)).map(drop)
}
