//! Reads large sets without dumping them.
//!
//! A dump takes quadratic time: for each message of 32 KiB, the kernel walks the set from its start and skips
//! the elements that it has sent (`nf_tables_dump_set`, `nft_rhash_walk`). A lookup takes constant time, and
//! the number of elements shows whether lookups have found them all.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, MultiHeaders, recvmmsg};

use super::batch::{Message, SUBSYSTEM, request};
use super::concat::Concat;
use super::dump::ObservedElement;
use super::object::Table;
use super::socket::{Error, Socket};
use super::uapi::*;
use crate::attr::Reader;
use crate::exchange::{Failure, Messages, RawMessage};

/// Each element is returned in a datagram of its own, and all must fit the default receive buffer.
const KEYS_PER_REQUEST: usize = 32;
/// Names, key, value and comment of an element take about 1 KiB at most.
const RESPONSE_BYTES_MAX: usize = 2048;

impl Socket {
    /// The number of elements in each set of a table. Empty if the kernel does not report these numbers.
    pub fn element_counts(&mut self, table: &Table) -> Result<BTreeMap<String, usize>, Error> {
        let counts = self.list(Message::GetSet, table.protocol(), &[&table.name], |_, set| {
            // Both attributes were introduced together, but an empty set may have no count.
            set.find(NFTA_SET_TYPE)?;
            let count = set.be32(NFTA_SET_COUNT).unwrap_or(0);
            Some((set.text(NFTA_SET_NAME)?.to_string(), count as usize))
        })?;
        Ok(counts.into_iter().collect())
    }

    /// Passes the elements with these keys to `each`, in order, and skips keys that do not exist. A missing
    /// set has no elements. Not for sets of intervals.
    pub fn look_up(
        &mut self,
        table: &Table,
        set: &str,
        mut keys: impl Iterator<Item = Concat>,
        mut each: impl FnMut(ObservedElement<'_>),
    ) -> Result<(), Error> {
        // Responses are matched with keys by their order, so none may be left from an earlier request.
        self.exchange.drain();

        let mut buffers = vec![[0; RESPONSE_BYTES_MAX]; KEYS_PER_REQUEST];
        let mut pending = Vec::with_capacity(KEYS_PER_REQUEST);
        loop {
            pending.extend(keys.by_ref().take(KEYS_PER_REQUEST - pending.len()));
            if pending.is_empty() {
                return Ok(());
            }

            match self.look_up_once(&lookup_request(table, set, &pending), &mut buffers, &mut each) {
                Ok(answered) => drop(pending.drain(..answered.min(pending.len()))),
                Err(failure) => {
                    self.exchange.drain();
                    let what = |_| format!("read elements of {table} {set}");
                    return Err(Error::from_failure(failure, what));
                }
            }
        }
    }

    /// Returns the number of keys that were answered: the kernel stops after the first missing one.
    fn look_up_once(
        &self,
        request: &[u8],
        buffers: &mut [[u8; RESPONSE_BYTES_MAX]],
        each: &mut dyn FnMut(ObservedElement<'_>),
    ) -> Result<usize, Failure> {
        let socket = &self.exchange.socket;
        socket.send(request, 0).map_err(|source| Failure::Send {
            bytes: request.len(),
            source,
        })?;

        // The kernel has queued all responses when the send call returns.
        let mut headers = MultiHeaders::<()>::preallocate(buffers.len(), None);
        let mut slices = Vec::from_iter(buffers.iter_mut().map(|buffer| [IoSliceMut::new(buffer)]));
        let flags = MsgFlags::MSG_DONTWAIT;
        let lengths: Vec<usize> = recvmmsg(socket.as_raw_fd(), &mut headers, &mut slices, flags, None)
            .map_err(|errno| Failure::Receive(errno.into()))?
            .map(|datagram| datagram.bytes)
            .collect();

        let malformed = || Failure::Receive(io::ErrorKind::InvalidData.into());
        for (buffer, length) in buffers.iter().zip(&lengths) {
            let message = Messages(&buffer[..*length]).next().ok_or_else(malformed)?;
            match message.rejection(0) {
                None => each(first_element(&message).ok_or_else(malformed)?),
                Some(Failure::Rejected {
                    errno: Errno::ENOENT, ..
                }) => {}
                Some(failure) => return Err(failure),
            }
        }
        Ok(lengths.len())
    }
}

fn lookup_request(table: &Table, set: &str, keys: &[Concat]) -> Vec<u8> {
    request(SUBSYSTEM | Message::GetSetElem as u16, 0, table.protocol(), |w| {
        w.text(NFTA_SET_ELEM_LIST_TABLE, &table.name)
            .text(NFTA_SET_ELEM_LIST_SET, set);
        w.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |w| {
            for key in keys {
                w.nest(NFTA_LIST_ELEM, |w| {
                    w.data_value(NFTA_SET_ELEM_KEY, key.as_bytes());
                });
            }
        });
    })
}

fn first_element<'a>(message: &RawMessage<'a>) -> Option<ObservedElement<'a>> {
    let mut list = Reader::new(message.body.get(4..)?).nested(NFTA_SET_ELEM_LIST_ELEMENTS)?;
    list.find_map(|(_, element)| ObservedElement::read(element))
}
