//! Response times at a fixed rate of requests.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;

use super::{HAPROXY, NGINX, SVCNET};
use crate::stats::{Spread, percentile, ratios, row};

const CONNECTIONS: usize = 16;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: bench.test\r\n\r\n";

struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
    /// When the pending request was due.
    due: Option<Instant>,
}

pub(super) fn compare(rounds: usize, seconds: u32, rate: f64) -> Result<()> {
    let mut times: [Vec<f64>; 3] = Default::default();
    for _ in 0..rounds {
        for (times, port) in times.iter_mut().zip([SVCNET, NGINX, HAPROXY]) {
            times.push(percentile(&measure(port, rate, seconds)?, 0.99));
        }
    }

    let [svcnet, nginx, haproxy] = &times;
    for (name, theirs) in [("nginx", nginx), ("haproxy", haproxy)] {
        row(
            &format!("p99 of the response time at {rate:.0} requests per second: svcnet, {name}"),
            &Spread::ms(svcnet).to_string(),
            &Spread::ms(theirs).to_string(),
            &Spread::new(&ratios(svcnet, theirs), 2).to_string(),
        );
    }
    Ok(())
}

/// Response times in seconds, from when a request was due: a slow response delays others, which counts.
fn measure(port: u16, rate: f64, seconds: u32) -> Result<Vec<f64>> {
    let mut connections = (0..CONNECTIONS)
        .map(|_| Connection::open(port))
        .collect::<Result<Vec<_>>>()?;

    let interval = Duration::from_secs_f64(1.0 / rate);
    let mut times = Vec::new();
    let mut due = Instant::now();
    let end = due + Duration::from_secs(seconds.into());

    while Instant::now() < end {
        for connection in &mut connections {
            if let Some(since) = connection.due {
                if connection.has_responded()? {
                    times.push(since.elapsed().as_secs_f64());
                    connection.due = None;
                }
            } else if due <= Instant::now() {
                connection.stream.write_all(REQUEST)?;
                connection.due = Some(due);
                due += interval;
            }
        }
        wait(&connections, due)?;
    }
    Ok(times)
}

/// Waits for a response, or until the next request is due. Busy polling would take a core from the server.
fn wait(connections: &[Connection], due: Instant) -> Result<()> {
    let open = connections.iter().filter(|connection| connection.due.is_some());
    let mut sockets: Vec<PollFd<'_>> = open
        .map(|connection| PollFd::new(connection.stream.as_fd(), PollFlags::POLLIN))
        .collect();

    let has_idle_connection = sockets.len() < connections.len();
    let timeout = if has_idle_connection {
        due.saturating_duration_since(Instant::now())
    } else {
        RESPONSE_TIMEOUT
    };

    ppoll(&mut sockets, Some(TimeSpec::from_duration(timeout)), None)?;
    Ok(())
}

impl Connection {
    fn open(port: u16) -> Result<Self> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Self {
            stream,
            received: Vec::new(),
            due: None,
        })
    }

    fn has_responded(&mut self) -> Result<bool> {
        let mut buffer = [0; 1024];
        match self.stream.read(&mut buffer) {
            Ok(0) => anyhow::bail!("the server closed the connection"),
            Ok(length) => self.received.extend_from_slice(&buffer[..length]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error.into()),
        }

        let is_complete = self.received.ends_with(super::programs::BODY.as_bytes());
        if is_complete {
            self.received.clear();
        }
        Ok(is_complete)
    }
}
