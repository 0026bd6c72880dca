//! Response times at a fixed rate of requests.

use std::io::Write as _;
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::prctl::set_timerslack;
use nix::sys::time::TimeSpec;

use super::{PerProxy, Plan, Proxy, REQUEST, RESPONSE_TIMEOUT, alternate, print, read_response, request};
use crate::stats::{median, percentile};

const BATCHES_PER_SECOND: u32 = 5;
/// The start of a batch is not recorded, because another proxy has just used the caches.
const WARM_UP: Duration = Duration::from_millis(20);

struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
    /// When the pending request was due.
    due: Option<Instant>,
}

/// The response times of one proxy in one round, in microseconds.
#[derive(Clone, Default)]
struct Times {
    all: Vec<f64>,
    p99_of_batches: Vec<f64>,
}

pub(super) fn compare(plan: &Plan, proxies: &PerProxy<Proxy>, rate: f64) -> Result<()> {
    let mut connections = PerProxy::<Vec<Connection>>::default();
    for (connections, proxy) in connections.iter_mut().zip(proxies) {
        for _ in 0..plan.connections {
            connections.push(Connection::open(proxy.ports.http)?);
        }
    }

    // The default of 50 us would delay requests, and add the same time to every proxy. Zero restores it.
    set_timerslack(1)?;
    let mut rounds = vec![PerProxy::<Times>::default(); plan.runs];
    for round in &mut rounds {
        for index in alternate(2 * plan.seconds * BATCHES_PER_SECOND) {
            let batch = measure_batch(&mut connections[index], rate)?;
            round[index].p99_of_batches.push(percentile(&batch, 0.99));
            round[index].all.extend(batch);
        }
    }
    set_timerslack(0)?;

    let title = format!("median response time in us at {rate:.0} requests per second");
    print(&rounds, |times| median(&times.all), &title, 0);
    // A few stalls of the machine can determine the p99 of a round, but not that of most batches. Only the
    // former shows rare stalls of a proxy, so both are printed.
    print(
        &rounds,
        |times| median(&times.p99_of_batches),
        "p99 of the median batch",
        0,
    );
    print(
        &rounds,
        |times| percentile(&times.all, 0.99),
        "p99 of all requests",
        0,
    );
    Ok(())
}

/// Response times from when a request was due: a slow response delays others, which counts.
fn measure_batch(connections: &mut [Connection], rate: f64) -> Result<Vec<f64>> {
    let interval = Duration::from_secs_f64(1.0 / rate);
    let mut times = Vec::new();
    let mut due = Instant::now();
    let start = due + WARM_UP;
    let end = start + Duration::from_secs(1) / BATCHES_PER_SECOND;

    while due < end || !connections.iter().all(Connection::is_idle) {
        let now = Instant::now();
        ensure!(now < end + RESPONSE_TIMEOUT, "the proxy does not respond");
        while due < now.min(end)
            && let Some(connection) = connections.iter_mut().find(|connection| connection.is_idle())
        {
            connection.stream.write_all(REQUEST)?;
            connection.due = Some(due);
            due += interval;
        }

        let timeout = if due < end && connections.iter().any(Connection::is_idle) {
            due.saturating_duration_since(Instant::now())
        } else {
            RESPONSE_TIMEOUT
        };
        for connection in wait_for_input(connections, timeout)? {
            if read_response(&mut connection.stream, &mut connection.received)? {
                connection.received.clear();
                let recorded = connection.due.take().filter(|due| *due >= start);
                times.extend(recorded.map(|due| due.elapsed().as_secs_f64() * 1e6));
            }
        }
    }
    Ok(times)
}

/// Returns the readable connections. Busy polling would take the core from the backend.
fn wait_for_input(
    connections: &mut [Connection],
    timeout: Duration,
) -> Result<impl Iterator<Item = &mut Connection>> {
    let busy: Vec<_> = connections
        .iter_mut()
        .filter(|connection| !connection.is_idle())
        .collect();
    let mut sockets: Vec<PollFd<'_>> = busy
        .iter()
        .map(|connection| PollFd::new(connection.stream.as_fd(), PollFlags::POLLIN))
        .collect();
    ppoll(&mut sockets, Some(TimeSpec::from_duration(timeout)), None)?;

    let readable: Vec<bool> = sockets.iter().map(|socket| socket.any() == Some(true)).collect();
    Ok(busy
        .into_iter()
        .zip(readable)
        .filter_map(|(connection, is_readable)| is_readable.then_some(connection)))
}

impl Connection {
    fn open(port: u16) -> Result<Self> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_nodelay(true)?;
        request(&mut stream)?;
        Ok(Self {
            stream,
            received: Vec::new(),
            due: None,
        })
    }

    fn is_idle(&self) -> bool {
        self.due.is_none()
    }
}
