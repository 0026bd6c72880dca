//! Generic netlink, whose families of commands are looked up by name. Constants as in
//! `include/uapi/linux/genetlink.h`.

use std::io;
use std::ops::ControlFlow;

use libc::NETLINK_GENERIC;
use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use nix::errno::Errno;

use crate::attr::{Reader, Writer};
use crate::exchange::{Exchange, Failure, NLMSG_DONE, NLMSG_ERROR, detail_suffix};
use crate::nft::batch::finish_header;

/// The size of `struct genlmsghdr`.
const HEADER_BYTES: usize = 4;
/// The maximum number of attempts at a dump that concurrent changes interrupt.
const ATTEMPTS_MAX: u32 = 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("open a generic netlink socket: {0}")]
    Open(#[source] io::Error),
    #[error("send to generic netlink: {0}")]
    Send(#[source] io::Error),
    #[error("receive from generic netlink: {0}")]
    Receive(#[source] io::Error),
    #[error("the kernel refused to {what}: {errno}{}", detail_suffix(detail.as_deref()))]
    Refused {
        /// The rejected request, as in `add service 10.96.0.1:80 tcp`.
        what: String,
        errno: Errno,
        /// The kernel's extended ACK message, if any.
        detail: Option<String>,
    },
}

impl Error {
    /// The error number, if the kernel rejected the request.
    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { errno, .. } => Some(*errno),
            Self::Open(_) | Self::Send(_) | Self::Receive(_) => None,
        }
    }

    /// Converts the failure of an exchange. `describe` formats the request at an index.
    fn from_failure(failure: Failure, describe: impl FnOnce(usize) -> String) -> Self {
        match failure {
            Failure::Send { source, .. } => Self::Send(source),
            Failure::Receive(error) => Self::Receive(error),
            Failure::Rejected { index, errno, detail } => {
                let what = describe(index);
                Self::Refused { what, errno, detail }
            }
        }
    }
}

/// Builds a command to a family, with its attributes.
pub(crate) fn message(
    family: u16,
    command: u8,
    version: u8,
    flags: u16,
    attributes: impl FnOnce(&mut Writer<'_>),
) -> Vec<u8> {
    let mut bytes = vec![0; 4];
    bytes.extend_from_slice(&family.to_ne_bytes());
    bytes.extend_from_slice(&(NLM_F_REQUEST | flags).to_ne_bytes());
    // Sequence number and port are set when it is sent.
    bytes.extend_from_slice(&[0; 8]);
    bytes.extend_from_slice(&[command, version, 0, 0]);

    attributes(&mut Writer::new(&mut bytes));
    finish_header(&mut bytes, 0);
    bytes
}

/// A socket to generic netlink, in the network namespace of the thread that opened it.
pub(crate) struct Socket {
    exchange: Exchange,
}

impl Socket {
    pub(crate) fn open() -> Result<Self, Error> {
        let exchange = Exchange::open(NETLINK_GENERIC).map_err(Error::Open)?;
        Ok(Self { exchange })
    }

    /// Resolves a family's ID. `None` if the kernel does not have the family.
    pub(crate) fn family(&mut self, name: &str) -> Result<Option<u16>, Error> {
        /// `GENL_ID_CTRL`, the one family whose number is fixed.
        const CONTROL: u16 = 16;
        const CTRL_CMD_GETFAMILY: u8 = 3;
        const CTRL_ATTR_FAMILY_ID: u16 = 1;
        const CTRL_ATTR_FAMILY_NAME: u16 = 2;

        let request = message(CONTROL, CTRL_CMD_GETFAMILY, 1, NLM_F_ACK, |w| {
            w.text(CTRL_ATTR_FAMILY_NAME, name);
        });

        let found = self.transact(request, &format!("find the family {name}"), |body| {
            let id = Reader::new(body).find(CTRL_ATTR_FAMILY_ID)?;
            Some(u16::from_ne_bytes(id.try_into().ok()?))
        });

        match found {
            Err(error) if error.errno() == Some(Errno::ENOENT) => Ok(None),
            other => other,
        }
    }

    /// Sends a request with `NLM_F_ACK`, and returns what `read` extracts from the responses before the
    /// acknowledgement.
    pub(crate) fn transact<T>(
        &mut self,
        mut request: Vec<u8>,
        description: &str,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let mut found = None;
        let outcome = self.exchange.transact(&mut request, |index, message| {
            match (message.kind, message.rejection(index)) {
                (_, Some(rejection)) => return ControlFlow::Break(Err(rejection)),
                (NLMSG_ERROR | NLMSG_DONE, None) => return ControlFlow::Break(Ok(())),
                _ => found = read(attributes(message.body)),
            }
            ControlFlow::Continue(())
        });

        outcome
            .flatten()
            .map_err(|failure| Error::from_failure(failure, |_| description.to_string()))?;

        Ok(found)
    }

    /// Sends several requests at once, the last with `NLM_F_ACK`, and returns the number of bytes. The kernel
    /// continues after a rejected request; the first rejection is returned as the error.
    pub(crate) fn request_all(
        &mut self,
        requests: &[Vec<u8>],
        describe: impl Fn(usize) -> String,
    ) -> Result<usize, Error> {
        let Some(last) = requests.len().checked_sub(1) else {
            return Ok(0);
        };

        let mut bytes = requests.concat();
        let mut failure = None;
        let outcome = self.exchange.transact(&mut bytes, |index, message| {
            if let Some(rejection) = message.rejection(index) {
                failure.get_or_insert(rejection);
            }
            // The kernel responds only to rejected requests and to the last one.
            if index == last {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });

        match outcome.err().or(failure) {
            Some(failure) => Err(Error::from_failure(failure, describe)),
            None => Ok(bytes.len()),
        }
    }

    /// Requests a dump, and returns the items that `read` accepts. An interrupted dump is retried, up to
    /// [`ATTEMPTS_MAX`] times.
    pub(crate) fn dump<T>(
        &mut self,
        mut request: Vec<u8>,
        description: &str,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        let mut found = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            found.clear();
            let outcome = self.exchange.dump_once(&mut request, |message| {
                if let Some(item) = read(attributes(message.body)) {
                    found.push(item);
                }
            });

            let is_consistent =
                outcome.map_err(|failure| Error::from_failure(failure, |_| description.to_string()))?;
            if is_consistent {
                break;
            }
        }

        Ok(found)
    }
}

/// The attributes that follow a message's header.
fn attributes(body: &[u8]) -> &[u8] {
    body.get(HEADER_BYTES..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::NLM_F_DUMP;

    use super::*;

    fn read_name(body: &[u8]) -> Option<String> {
        Reader::new(body).text(2).map(str::to_string)
    }

    #[test]
    fn families_are_found_by_name() {
        let mut socket = Socket::open().unwrap();
        assert_eq!(
            socket.family("nlctrl").unwrap(),
            Some(16),
            "the control family always exists"
        );
        assert_eq!(socket.family("no-such-family").unwrap(), None);

        // The socket still works.
        assert_eq!(socket.family("nlctrl").unwrap(), Some(16));
    }

    #[test]
    fn lists_are_complete_and_refusals_name_the_request() {
        let mut socket = Socket::open().unwrap();
        let request = message(16, 3, 1, NLM_F_DUMP, |_| {});
        let names = socket.dump(request, "list families", read_name).unwrap();
        assert!(names.iter().any(|name| name == "nlctrl"), "{names:?}");

        let valid = message(16, 3, 1, NLM_F_ACK, |w| {
            w.text(2, "nlctrl");
        });
        let requests = [message(16, 200, 1, 0, |_| {}), valid.clone()];
        let error = socket
            .request_all(&requests, |index| format!("do number {index}"))
            .unwrap_err();
        assert_eq!(error.errno(), Some(Errno::EOPNOTSUPP));
        assert!(error.to_string().contains("do number 0"), "{error}");

        socket.request_all(&[valid], |_| String::new()).unwrap();
    }
}
