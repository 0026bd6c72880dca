//! A web server of the host.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;

use svcnet_netlink::netns::NetNs;

pub(super) const PAGE: &str = "a program of the host";

/// Listens until it is dropped.
pub(super) struct Program {
    is_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Program {
    pub(super) fn start(host: &NetNs, port: u16) -> std::io::Result<Self> {
        let listener = host
            .run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
            .unwrap()?;
        listener.set_nonblocking(true)?;

        let is_stopping = Arc::new(AtomicBool::new(false));
        let should_stop = is_stopping.clone();
        let thread = std::thread::spawn(move || {
            while !should_stop.load(SeqCst) {
                match listener.accept() {
                    // The client reports its own errors.
                    Ok((stream, _)) => _ = respond(&stream),
                    Err(_) => std::thread::sleep(Duration::from_millis(20)),
                }
            }
        });
        Ok(Self {
            is_stopping,
            thread: Some(thread),
        })
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.is_stopping.store(true, SeqCst);
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

fn respond(mut stream: &TcpStream) -> std::io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    for line in BufReader::new(stream).lines() {
        if line?.is_empty() {
            break;
        }
    }
    write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{PAGE}")
}
