//! Requests to rtnetlink, and the kernel's errors.
//!
//! Roles sync through [`Rtnl::shared`]: a connection of the crate `rtnetlink`, which runs as a task and which
//! clones share. Its operations are futures.
//!
//! [`Rtnl::open`] opens a blocking socket, whose operations return their result. It is for code outside
//! tasks: commands, the CNI plugin, the proxy's thread, and work in other network namespaces. It is also for
//! calls that a client waits for (CNI ADD and DEL, a DNS query, a new connection): the kernel responds before
//! the send call returns, whereas a connection costs two task switches per request. Host ports and a few
//! lookups at the start of a role also block, although they run in tasks.
//!
//! A socket belongs to the network namespace of the thread that opened it, wherever it is used afterwards. A
//! socket from [`Rtnl::open_in`] therefore operates on its namespace from any thread.

use std::fmt::Display;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use libc::NETLINK_ROUTE;
use netlink_packet_core::{
    Emitable as _, ExtendedAckAttribute, NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST,
    NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::SocketAddr;
use nix::errno::Errno;
use rtnetlink::proto::{ConnectionHandle, NetlinkProtoError};
use svcnet_sync::Mutex;

use crate::attr::{Reader, Writer};
use crate::exchange::{Exchange, Failure, RawMessage, detail_suffix};
use crate::forwarding;
use crate::kernel_option::SEE_CHECK;
use crate::netns::NetNs;

/// The maximum number of attempts at an interrupted dump. The last result is returned even if it is
/// inconsistent.
pub(crate) const DUMP_ATTEMPTS_MAX: usize = 5;
/// The size of `struct ifinfomsg`.
const LINK_HEADER: usize = 16;
/// The attributes that a [`Link`](crate::link::Link) is read from.
const LINK_ATTRIBUTES: [u16; 7] = [
    libc::IFLA_ADDRESS,
    libc::IFLA_IFNAME,
    libc::IFLA_MTU,
    libc::IFLA_LINK,
    libc::IFLA_MASTER,
    libc::IFLA_LINKINFO,
    libc::IFLA_LINK_NETNSID,
];

#[derive(Debug, thiserror::Error)]
#[error("{operation} {object}: {source}{}", hint_suffix(hint.as_deref()))]
pub struct Error {
    /// As in `add route`.
    pub operation: &'static str,
    /// As in `10.244.2.0/24 dev 4`.
    pub object: String,
    pub source: io::Error,
    /// The kernel's extended ACK message, if any.
    pub hint: Option<String>,
}

fn hint_suffix(hint: Option<&str>) -> String {
    match hint {
        Some(
            hint @ ("Unknown device type" | "Specified qdisc kind is unknown" | "Specified qdisc not found"),
        ) => {
            format!(" ({hint}; {SEE_CHECK})")
        }
        other => detail_suffix(other),
    }
}

impl Error {
    pub(crate) fn new(operation: &'static str, object: impl Display, source: io::Error) -> Self {
        Self {
            operation,
            object: object.to_string(),
            source,
            hint: None,
        }
    }

    pub(crate) fn errno(&self) -> Errno {
        self.source
            .raw_os_error()
            .map_or(Errno::UnknownErrno, Errno::from_raw)
    }

    /// Whether the object exists already.
    pub fn is_exists(&self) -> bool {
        self.errno() == Errno::EEXIST
    }

    /// Whether another program uses the address or port.
    pub fn is_in_use(&self) -> bool {
        self.errno() == Errno::EADDRINUSE
    }

    /// Whether the object, or its link, does not exist.
    pub fn is_gone(&self) -> bool {
        matches!(
            self.errno(),
            Errno::ENOENT | Errno::ENODEV | Errno::ESRCH | Errno::EADDRNOTAVAIL
        )
    }

    /// The default if the object does not exist, and the error otherwise.
    pub(crate) fn ignore_not_found<T: Default>(self) -> Result<T, Self> {
        if self.is_gone() {
            Ok(T::default())
        } else {
            Err(self)
        }
    }

    /// Whether the kernel lacks the feature.
    pub fn is_unsupported(&self) -> bool {
        matches!(
            self.errno(),
            Errno::EOPNOTSUPP | Errno::EAFNOSUPPORT | Errno::EPROTONOSUPPORT
        )
    }
}

/// A socket to rtnetlink in one network namespace.
///
/// The operations are in the modules of their objects: [`crate::link`], [`crate::addr`], [`crate::route`],
/// [`crate::neigh`]. Those that roles need work with either kind of socket.
#[derive(Debug, Clone)]
pub struct Rtnl<S = Blocking> {
    transport: Transport,
    requests: Arc<AtomicU32>,
    kind: PhantomData<S>,
}

/// See [`Rtnl::open`].
#[derive(Debug)]
pub enum Blocking {}

/// See [`Rtnl::shared`].
#[derive(Debug, Clone)]
pub enum Shared {}

/// The kind of a socket, which decides what operations return.
pub trait Socket: Send {
    /// A value, or a future of it.
    type Output<'a, T: Send + 'a>: Send;

    fn output<'a, T: Send + 'a>(work: BoxFuture<'a, T>) -> Self::Output<'a, T>;
}

/// The result of an operation, or a future of it.
pub type Answer<'a, S, T> = <S as Socket>::Output<'a, Result<T, Error>>;

impl Socket for Blocking {
    type Output<'a, T: Send + 'a> = T;

    #[expect(clippy::expect_used, reason = "the work awaits only this socket")]
    fn output<'a, T: Send + 'a>(work: BoxFuture<'a, T>) -> T {
        work.now_or_never()
            .expect("a blocking socket never returns Pending")
    }
}

impl Socket for Shared {
    type Output<'a, T: Send + 'a> = BoxFuture<'a, T>;

    fn output<'a, T: Send + 'a>(work: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        work
    }
}

#[derive(Debug, Clone)]
enum Transport {
    Socket(Arc<Mutex<Exchange>>),
    Connection(Handle),
}

/// The kernel's error and its extended ACK message.
type Rejection = (io::Error, Option<String>);
type Handle = ConnectionHandle<RouteNetlinkMessage>;
type Request = NetlinkMessage<RouteNetlinkMessage>;
type OnMessage<'e> = &'e mut (dyn FnMut(RouteNetlinkMessage) + Send);

impl Transport {
    fn socket() -> io::Result<Self> {
        let exchange = Exchange::open(NETLINK_ROUTE)?;
        // Makes the kernel filter dumps.
        exchange.socket.set_netlink_strict_chk(true)?;
        Ok(Self::Socket(Arc::new(Mutex::new(exchange))))
    }

    fn connection() -> io::Result<Self> {
        let (mut connection, handle, _) =
            rtnetlink::proto::new_connection(NETLINK_ROUTE).map_err(io_error)?;
        connection.set_forward_ack(true);
        connection.set_forward_done(true);
        connection.set_netlink_strict_chk(true)?;
        connection.set_ext_ack(true)?;
        connection.set_cap_ack(true)?;

        tokio::spawn(connection);
        Ok(Self::Connection(handle))
    }

    /// Passes the objects in the response to `on_message`. Returns false if a concurrent change interrupted
    /// the dump.
    async fn exchange(&mut self, request: Request, on_message: OnMessage<'_>) -> Result<bool, Rejection> {
        match self {
            Self::Connection(handle) => exchange_async(handle, request, on_message).await,
            Self::Socket(socket) => {
                let mut bytes = Vec::new();
                request
                    .emit(&mut bytes)
                    .map_err(|error| (io::Error::other(error), None))?;

                let mut socket = socket.lock();
                socket
                    .dump_once(&mut bytes, |message| {
                        if let Some(message) = parse(message) {
                            on_message(message);
                        }
                    })
                    .map_err(Failure::into_parts)
            }
        }
    }
}

/// `rtnetlink::Handle` abandons an interrupted dump, and so cannot return the last attempt's objects.
async fn exchange_async(
    handle: &Handle,
    request: Request,
    on_message: OnMessage<'_>,
) -> Result<bool, Rejection> {
    let mut responses = handle
        .request(request, SocketAddr::new(0, 0))
        .map_err(|error| (io_error(error), None))?;

    let mut is_consistent = true;
    while let Some(response) = responses.next().await {
        let response = match response {
            Ok(response) => response,
            // As on a blocking socket, one object that does not decode must not hide the others.
            Err(NetlinkProtoError::MalformedMessage { .. }) => continue,
            Err(error) => return Err((io_error(error), None)),
        };
        if response.header.flags & NLM_F_DUMP_INTR != 0 {
            is_consistent = false;
        }

        match response.payload {
            NetlinkPayload::InnerMessage(message) => on_message(message),
            NetlinkPayload::Error(error) if error.is_ack() => return Ok(is_consistent),
            NetlinkPayload::Error(error) => return Err(rejection(error.code, error.extended_ack)),
            NetlinkPayload::Done(done) => {
                return match done.code {
                    None | Some(0) => Ok(is_consistent),
                    Some(code) => Err(rejection(code, done.extended_ack)),
                };
            }
            _ => {}
        }
    }

    Err((io::ErrorKind::ConnectionAborted.into(), None))
}

fn io_error(error: NetlinkProtoError) -> io::Error {
    match error {
        NetlinkProtoError::SocketIo(error) => error,
        other => io::Error::other(other),
    }
}

fn rejection(code: i32, attributes: Vec<ExtendedAckAttribute>) -> Rejection {
    let error = io::Error::from_raw_os_error(code.saturating_neg());
    let hint = attributes.into_iter().find_map(|attribute| match attribute {
        ExtendedAckAttribute::Msg(text) => Some(text),
        _ => None,
    });
    (error, hint)
}

/// Parses the object in a message. Returns `None` if `netlink-packet-route` cannot decode it.
pub(crate) fn parse(message: &RawMessage<'_>) -> Option<RouteNetlinkMessage> {
    let mut header = NetlinkHeader::default();
    header.message_type = message.kind;

    if matches!(message.kind, libc::RTM_NEWLINK | libc::RTM_DELLINK) {
        let body = without_unused_attributes(message.body)?;
        return RouteNetlinkMessage::deserialize(&header, &body).ok();
    }
    RouteNetlinkMessage::deserialize(&header, message.body).ok()
}

/// A link has dozens of attributes, which several roles would otherwise decode for each event of each pod.
fn without_unused_attributes(link: &[u8]) -> Option<Vec<u8>> {
    let (header, attributes) = link.split_at_checked(LINK_HEADER)?;
    let mut body = Vec::with_capacity(link.len());
    body.extend_from_slice(header);

    let mut writer = Writer::new(&mut body);
    for (kind, value) in Reader::new(attributes) {
        if LINK_ATTRIBUTES.contains(&kind) {
            writer.raw(kind, value);
        }
    }
    Some(body)
}

impl Rtnl {
    /// Opens a socket in the namespace of the calling thread.
    pub fn open() -> Result<Self, Error> {
        Transport::socket()
            .map(Self::from_transport)
            .map_err(|error| Error::new("open", "the rtnetlink socket", error))
    }

    /// Opens a socket in another namespace.
    pub fn open_in(netns: &NetNs) -> Result<Self, Error> {
        let path = netns.path().display();
        netns
            .run(Self::open)
            .map_err(|error| Error::new("open rtnetlink in", path, io::Error::other(error)))?
    }
}

impl Rtnl<Shared> {
    /// Opens a connection in the namespace of the calling thread. It closes when the last clone is dropped.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O.
    pub fn shared() -> Result<Self, Error> {
        Transport::connection()
            .map(Self::from_transport)
            .map_err(|error| Error::new("open", "the rtnetlink connection", error))
    }
}

impl<S: Socket> Rtnl<S> {
    fn from_transport(transport: Transport) -> Self {
        Self {
            transport,
            requests: Arc::default(),
            kind: PhantomData,
        }
    }

    /// The number of requests sent so far. A dump counts once, unless it was retried.
    pub fn requests_sent(&self) -> u32 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Runs several requests as one operation, written once for both kinds of socket.
    ///
    /// # Panics
    /// With a blocking socket, if `work` waits for anything but the socket that it gets.
    pub fn run<'a, T: Send + 'a, F: Future<Output = T> + Send + 'a>(
        &'a mut self,
        work: impl FnOnce(Rtnl<Shared>) -> F,
    ) -> S::Output<'a, T> {
        let shared = Rtnl {
            transport: self.transport.clone(),
            requests: Arc::clone(&self.requests),
            kind: PhantomData,
        };
        S::output(work(shared).boxed())
    }

    /// Sends a request and waits for its acknowledgement.
    pub(crate) fn request(
        &mut self,
        operation: &'static str,
        object: impl Display,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Answer<'_, S, ()> {
        let done = self
            .list(operation, object, message, NLM_F_ACK | flags, ignore_response)
            .inspect(|_| forwarding::notify())
            .map(|found| found.map(drop));
        S::output(done.boxed())
    }

    /// Sends a delete request. Succeeds if the object does not exist.
    pub(crate) fn delete(
        &mut self,
        operation: &'static str,
        object: impl Display,
        message: RouteNetlinkMessage,
    ) -> Answer<'_, S, ()> {
        let deleted = self
            .list(operation, object, message, NLM_F_ACK, ignore_response)
            .inspect(|_| forwarding::notify())
            .map(|found| found.map(drop).or_else(Error::ignore_not_found));
        S::output(deleted.boxed())
    }

    /// Sends a request and returns the first response that `read` accepts.
    pub(crate) fn get<'a, T: Send + 'a>(
        &'a mut self,
        operation: &'static str,
        object: impl Display,
        message: RouteNetlinkMessage,
        read: impl FnMut(RouteNetlinkMessage) -> Option<T> + Send + 'a,
    ) -> Answer<'a, Shared, Option<T>> {
        self.list(operation, object, message, NLM_F_ACK, read)
            .map(|found| Ok(found?.into_iter().next()))
            .boxed()
    }

    /// Lists the objects that `read` accepts.
    pub(crate) fn dump<'a, T: Send + 'a>(
        &'a mut self,
        operation: &'static str,
        object: impl Display,
        message: RouteNetlinkMessage,
        read: impl FnMut(RouteNetlinkMessage) -> Option<T> + Send + 'a,
    ) -> Answer<'a, S, Vec<T>> {
        S::output(self.list(operation, object, message, NLM_F_DUMP, read))
    }

    /// Sends a request and reads the response. An interrupted dump is retried.
    fn list<'a, T: Send + 'a>(
        &'a mut self,
        operation: &'static str,
        object: impl Display,
        message: RouteNetlinkMessage,
        flags: u16,
        mut read: impl FnMut(RouteNetlinkMessage) -> Option<T> + Send + 'a,
    ) -> Answer<'a, Shared, Vec<T>> {
        let object = object.to_string();
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;

        let list = async move {
            let mut attempt = 0;
            loop {
                attempt += 1;
                self.requests.fetch_add(1, Ordering::Relaxed);

                let mut found = Vec::new();
                let outcome = self
                    .transport
                    .exchange(request.clone(), &mut |response| {
                        if let Some(object) = read(response) {
                            found.push(object);
                        }
                    })
                    .await;

                match outcome {
                    Ok(is_consistent) if is_consistent || attempt == DUMP_ATTEMPTS_MAX => return Ok(found),
                    Ok(_) => {}
                    Err((source, hint)) => {
                        return Err(Error {
                            operation,
                            object,
                            source,
                            hint,
                        });
                    }
                }
            }
        };
        list.boxed()
    }
}

fn ignore_response(_: RouteNetlinkMessage) -> Option<()> {
    None
}
