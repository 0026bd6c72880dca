//! The socket to nf_tables: commits batches and lists objects.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use libc::NETLINK_NETFILTER;
use netlink_packet_core::NLM_F_DUMP;
use nix::errno::Errno;

use super::batch::{self, Batch, MESSAGE_HEADER, Message, SUBSYSTEM, request};
use super::support::suggests_missing_option;
use super::uapi::*;
use crate::attr::Reader;
use crate::exchange::{Exchange, Failure, NLMSG_ERROR, RawMessage, detail_suffix, messages};
use crate::kernel_option::SEE_CHECK;

/// The maximum number of attempts at an interrupted dump or a busy commit.
const ATTEMPTS_MAX: u32 = 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel has no nfnetlink, or the process lacks the privilege.
    #[error("open a netlink socket to nf_tables: {0}{hint}", hint = open_hint(.0))]
    Open(#[source] io::Error),
    #[error("send {bytes} bytes to nf_tables: {source}")]
    Send { bytes: usize, source: io::Error },
    #[error("receive from nf_tables: {0}")]
    Receive(#[source] io::Error),
    /// The kernel rejected a message, and with it the whole batch.
    #[error("nf_tables refused to {what}: {errno}{}", detail_suffix(detail.as_deref()))]
    Refused {
        /// The rejected message, as in `add elements to ip svcnet services`.
        what: String,
        errno: Errno,
        /// The missing kernel option or the kernel's extended ACK message, if any.
        detail: Option<String>,
    },
}

fn open_hint(error: &io::Error) -> String {
    if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) {
        format!("; {SEE_CHECK}")
    } else {
        String::new()
    }
}

impl Error {
    /// The error number, if the kernel rejected the request.
    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { errno, .. } => Some(*errno),
            Self::Open(_) | Self::Send { .. } | Self::Receive(_) => None,
        }
    }

    /// Whether the kernel lacks nf_tables, or lacks it for the family.
    pub fn is_unsupported(&self) -> bool {
        let errno = match self {
            Self::Open(error) => error.raw_os_error().map(Errno::from_raw),
            // A kernel with nfnetlink but without nf_tables rejects the subsystem with EINVAL.
            other => other.errno(),
        };
        matches!(
            errno,
            Some(Errno::EPROTONOSUPPORT | Errno::EAFNOSUPPORT | Errno::EOPNOTSUPP | Errno::EINVAL)
        )
    }

    /// `what` describes the message at an index.
    pub(super) fn from_failure(failure: Failure, what: impl FnOnce(usize) -> String) -> Self {
        match failure {
            Failure::Send { bytes, source } => Self::Send { bytes, source },
            Failure::Receive(error) => Self::Receive(error),
            Failure::Rejected { index, errno, detail } => {
                let what = what(index);
                Self::Refused { what, errno, detail }
            }
        }
    }
}

/// A socket to nf_tables, in the network namespace of the thread that opened it.
pub struct Socket {
    pub(super) exchange: Exchange,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket")
            .field("port", &self.port())
            .finish_non_exhaustive()
    }
}

impl Socket {
    pub fn open() -> Result<Self, Error> {
        let exchange = Exchange::open(NETLINK_NETFILTER).map_err(Error::Open)?;
        Ok(Self { exchange })
    }

    /// Opens a socket for long dumps. Setting `cancelled` ends the current dump with [`Error::Receive`], and
    /// makes the socket unusable.
    pub fn open_cancellable(cancelled: Arc<AtomicBool>) -> Result<Self, Error> {
        let mut socket = Self::open()?;
        socket.exchange.cancelled = Some(cancelled);
        Ok(socket)
    }

    /// The port that identifies this socket in notifications.
    pub fn port(&self) -> u32 {
        self.exchange.port()
    }

    /// Commits a batch as one transaction: if the kernel rejects any part, nothing changes. An empty batch is
    /// not sent.
    pub fn commit(&mut self, batch: Batch) -> Result<(), Error> {
        if batch.is_empty() {
            return Ok(());
        }

        // The message before the end of the batch requests the acknowledgement.
        let last = batch.message_count();
        let mut bytes = batch.finish();

        let mut attempt = 0;
        loop {
            attempt += 1;
            let result = self.commit_once(&mut bytes, last);
            match result.as_ref().err().and_then(Error::errno) {
                // A hash table is being resized, or a concurrent change intervened.
                Some(Errno::EAGAIN | Errno::EINTR | Errno::EBUSY | Errno::ENOBUFS)
                    if attempt < ATTEMPTS_MAX =>
                {
                    std::thread::sleep(Duration::from_millis(u64::from(attempt)));
                }
                _ => {
                    crate::forwarding::notify();
                    return result;
                }
            }
        }
    }

    fn commit_once(&mut self, bytes: &mut [u8], last: usize) -> Result<(), Error> {
        let Err(mut failure) = self.send_batch(bytes, last) else {
            return Ok(());
        };

        if let Failure::Rejected { index, errno, detail } = &mut failure
            && suggests_missing_option(*errno)
            // A kernel without nf_tables rejects the begin of the batch, which has no family.
            && let Some(message) = messages(bytes).nth((*index).max(1))
            && let Some(option) = self.options_missing_for(message).first()
        {
            *detail = Some(format!("the kernel lacks {option}; {SEE_CHECK}"));
        }

        Err(Error::from_failure(failure, |index| {
            match messages(bytes).nth(index) {
                Some(message) => batch::describe(message),
                None => "commit".to_string(),
            }
        }))
    }

    /// Sends a batch without its end, so that the kernel checks it and then aborts the transaction.
    pub(super) fn dry_run(&mut self, batch: Batch) -> Result<(), Failure> {
        let last = batch.message_count();
        let mut bytes = batch.finish();
        bytes.truncate(bytes.len() - MESSAGE_HEADER);
        self.send_batch(&mut bytes, last)
    }

    fn send_batch(&mut self, bytes: &mut [u8], last: usize) -> Result<(), Failure> {
        // After an error the kernel does not acknowledge the last message.
        let outcome = self
            .exchange
            .transact(bytes, |index, message| match message.rejection(index) {
                Some(rejection) => ControlFlow::Break(Err(rejection)),
                None if message.kind == NLMSG_ERROR && index == last => ControlFlow::Break(Ok(())),
                None => ControlFlow::Continue(()),
            });
        self.exchange.drain();

        outcome.flatten()
    }

    /// The ruleset generation: the number of transactions by all programs in this network namespace.
    pub fn generation(&mut self) -> Result<u32, Error> {
        let mut request = request(SUBSYSTEM | Message::GetGen as u16, 0, 0, |_| {});
        self.transact(&mut request, "read the generation", |message| {
            Reader::new(message.body.get(4..)?).be32(NFTA_GEN_ID)
        })
    }

    /// Sends a request that the kernel only acknowledges.
    pub(crate) fn request(&mut self, request: &mut [u8], what: &str) -> Result<(), Error> {
        self.transact(request, what, |message| match message.kind {
            NLMSG_ERROR => Some(()),
            _ => None,
        })
    }

    /// Sends a request, and reads until an error or until `response` returns something.
    pub(crate) fn transact<T>(
        &mut self,
        request: &mut [u8],
        what: &str,
        response: impl Fn(&RawMessage<'_>) -> Option<T>,
    ) -> Result<T, Error> {
        let outcome = self.exchange.transact(request, |index, message| {
            if let Some(rejection) = message.rejection(index) {
                return ControlFlow::Break(Err(rejection));
            }
            match response(message) {
                Some(value) => ControlFlow::Break(Ok(value)),
                None => ControlFlow::Continue(()),
            }
        });

        outcome
            .flatten()
            .map_err(|failure| Error::from_failure(failure, |_| what.to_string()))
    }

    /// Lists the objects that `read` accepts. `names` are those of the table and the chain to list, if any.
    pub(super) fn list<T>(
        &mut self,
        message: Message,
        family: u8,
        names: &[&str],
        mut read: impl FnMut(u8, &Reader<'_>) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let mut request = request(SUBSYSTEM | message as u16, NLM_F_DUMP, family, |w| {
            // In every kind of message, attribute 1 is the table. In those for rules, attribute 2 is the
            // chain.
            for (kind, name) in (1..).zip(names) {
                w.text(kind, name);
            }
        });

        let what = match message {
            Message::GetTable => "tables",
            Message::GetChain => "chains",
            Message::GetRule => "rules",
            Message::GetSet => "sets",
            _ => "objects",
        };

        let found = RefCell::new(Vec::new());
        self.dump(
            &mut request,
            what,
            || found.borrow_mut().clear(),
            |family, body| {
                let attributes = Reader::new(body);
                // Kernels before 6.1 list the chains of all tables.
                let is_in_table = names
                    .first()
                    .is_none_or(|table| attributes.text(NFTA_TABLE_NAME) == Some(table));
                if is_in_table && let Some(object) = read(family, &attributes) {
                    found.borrow_mut().push(object);
                }
            },
        )?;

        Ok(found.into_inner())
    }

    /// Requests a dump and passes each object to `each`. If a concurrent change interrupts it, calls
    /// `restart` and retries.
    pub(crate) fn dump(
        &mut self,
        request: &mut [u8],
        what: &str,
        mut restart: impl FnMut(),
        mut each: impl FnMut(u8, &[u8]),
    ) -> Result<(), Error> {
        for attempt in 1.. {
            let outcome = self.exchange.dump_once(request, |message| {
                if let [family, _, _, _, attributes @ ..] = message.body {
                    each(*family, attributes);
                }
            });
            let outcome = match outcome {
                Ok(true) => Ok(()),
                Ok(false) => Err(Error::Refused {
                    what: format!("list {what}"),
                    errno: Errno::EINTR,
                    detail: None,
                }),
                // The response of nfnetlink for a subsystem that it does not have.
                Err(Failure::Rejected {
                    errno: Errno::EINVAL,
                    detail: None,
                    ..
                }) => Err(Error::Refused {
                    what: format!("list {what}"),
                    errno: Errno::EINVAL,
                    detail: Some(format!("if the kernel lacks a module, {SEE_CHECK}")),
                }),
                Err(failure) => Err(Error::from_failure(failure, |_| format!("list {what}"))),
            };

            match outcome.as_ref().err().and_then(Error::errno) {
                Some(Errno::EINTR | Errno::EAGAIN) if attempt < ATTEMPTS_MAX => {
                    self.exchange.drain();
                    restart();
                }
                _ => return outcome,
            }
        }
        Ok(())
    }
}
