//! Notifications of changes to tables.

use std::os::fd::{AsFd, BorrowedFd};

use libc::NETLINK_NETFILTER;

use super::batch::{MESSAGE_HEADER, SUBSYSTEM};
use super::object::Table;
use super::socket::Error;
use super::table_monitor::{pause_all, resume_all};
use super::uapi::*;
use crate::attr::Reader;
use crate::exchange::{NLMSG_HEADER, RawMessage};
use crate::notifications::Subscription;

/// `NFNLGRP_NFTABLES`
const GROUP: u32 = 7;
/// Enough for tens of thousands of notifications.
const PENDING_BYTES: usize = 8 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An object in this table was added, changed or removed.
    Changed {
        table: Table,
        /// [`super::Socket::port`] of the socket that made the change.
        port: u32,
    },
    /// The kernel dropped notifications: anything may have changed.
    Overrun,
}

/// Reports the changes of all tables in a network namespace.
///
/// While it is subscribed, the kernel creates a notification for each element, which doubles the cost of a
/// large batch. Call [`Watch::pause`] before committing one.
pub struct Watch(pub(super) Subscription);

impl Watch {
    pub fn open() -> Result<Self, Error> {
        Subscription::open(NETLINK_NETFILTER, &[GROUP], PENDING_BYTES)
            .map(Self)
            .map_err(Error::Open)
    }

    /// Stops listening until [`Self::resume`]. Changes in between are not reported. Also pauses each
    /// [`TableMonitor`](super::TableMonitor) of this process.
    pub fn pause(&self) -> Result<(), Error> {
        self.0.pause().map_err(Error::Receive)?;
        pause_all().map_err(Error::Receive)
    }

    pub fn resume(&self) -> Result<(), Error> {
        self.0.resume().map_err(Error::Receive)?;
        resume_all().map_err(Error::Receive)
    }

    /// Passes all pending events to `each`; does not wait.
    pub fn drain(&mut self, mut each: impl FnMut(Event)) -> Result<(), Error> {
        let drained = self.0.drain(|message| match message {
            Some(message) => {
                if let Some(event) = read(&message) {
                    each(event);
                }
            }
            None => each(Event::Overrun),
        });
        drained.map_err(Error::Receive)
    }
}

impl AsFd for Watch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn read(message: &RawMessage<'_>) -> Option<Event> {
    /// `NFT_MSG_NEWGEN`, which ends each transaction and belongs to no table.
    const NEW_GENERATION: u16 = 15;
    if message.kind & 0xff00 != SUBSYSTEM || message.kind & 0xff == NEW_GENERATION {
        return None;
    }

    // The table's name has the same attribute number in every kind of message.
    let attributes = Reader::new(message.body.get(MESSAGE_HEADER - NLMSG_HEADER..)?);
    Some(Event::Changed {
        table: Table::read(*message.body.first()?, attributes.text(NFTA_TABLE_NAME)?)?,
        port: message.port,
    })
}
