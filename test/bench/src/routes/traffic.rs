//! Both ends of the requests. The backend responds with the address at which it was reached, so the client
//! can tell which version of a route is in effect.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use svcnet_netlink::netns::NetNs;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};

use super::objects::{Route, SHARED_ENDPOINT};

/// Time limit for any change to take effect.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);
pub(super) const REQUEST_PAUSE: Duration = Duration::from_micros(200);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// One connection to the ingress. It blocks, because tokio's timers are too coarse for the polling.
pub(super) struct Client(BufReader<TcpStream>);

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Response {
    From(SocketAddrV4),
    /// Any status other than 200.
    Status(u16),
}

impl Client {
    pub(super) fn connect(netns: &NetNs, address: Ipv4Addr) -> Result<Self> {
        let stream = netns.run(|| TcpStream::connect_timeout(&(address, 80).into(), RESPONSE_TIMEOUT))??;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(super) fn get(&mut self, route: &Route) -> Result<Response> {
        let request = format!("GET {} HTTP/1.1\r\nhost: {}\r\n\r\n", route.path, route.host);
        self.0.get_mut().write_all(request.as_bytes())?;

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(
                self.0.read_line(&mut head)? > 0,
                "the ingress closed the connection"
            );
        }
        head.make_ascii_lowercase();
        let status = head.split(' ').nth(1).context("the response has no status")?;
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));

        let mut body = vec![0; length.context("the response has no length")?.parse()?];
        self.0.read_exact(&mut body)?;
        Ok(match status.parse()? {
            200 => Response::From(String::from_utf8(body)?.parse()?),
            status => Response::Status(status),
        })
    }

    /// Polls until the route's endpoint responds. Returns the number of failed requests, which are those
    /// with neither the new response nor the `previous` one.
    pub(super) fn wait_for(&mut self, route: &Route, previous: Response) -> Result<u32> {
        let start = Instant::now();
        let mut failures = 0;
        loop {
            let response = self.get(route)?;
            if response == Response::From(route.endpoint) {
                return Ok(failures);
            }

            failures += u32::from(response != previous);
            ensure!(
                start.elapsed() < TIMEOUT,
                "{}{} still returns {response:?}",
                route.host,
                route.path
            );
            // The requests count towards svcnet's CPU time, so a long wait must not send many.
            std::thread::sleep(REQUEST_PAUSE.max(start.elapsed() / 20));
        }
    }
}

pub(super) async fn serve(listener: tokio::net::TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(respond(stream));
    }
}

async fn respond(mut stream: tokio::net::TcpStream) -> std::io::Result<()> {
    let address = stream.local_addr()?;
    // Idle connections to thousands of endpoints would exceed the usual limit of open files.
    let connection = if address.ip() == SHARED_ENDPOINT {
        "keep-alive"
    } else {
        "close"
    };
    let body = address.to_string();
    let length = body.len();
    let response =
        format!("HTTP/1.1 200 OK\r\nconnection: {connection}\r\ncontent-length: {length}\r\n\r\n{body}");

    let (reader, mut writer) = stream.split();
    let mut lines = tokio::io::BufReader::new(reader).lines();
    while let Some(line) = lines.next_line().await? {
        if line.is_empty() {
            writer.write_all(response.as_bytes()).await?;
        }
    }
    Ok(())
}
