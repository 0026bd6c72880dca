//! Large bodies between plain connections, which are spliced.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileTypeExt as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;

use crate::http1::backend;
use crate::world::{read_until, world};

const LENGTH: usize = 700_001;
const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: w.test\r\n\r\n";

/// Bytes without a short period, so that misplaced parts differ.
fn content(seed: usize) -> Vec<u8> {
    (seed..seed + LENGTH)
        .map(|index| (index ^ (index >> 8) ^ (index >> 16)) as u8)
        .collect()
}

fn request(body: &[u8]) -> Vec<u8> {
    let head = format!("POST / HTTP/1.1\r\nHost: w.test\r\nContent-Length: {LENGTH}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

fn response(body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {LENGTH}\r\n\r\n");
    [head.as_bytes(), body].concat()
}

fn read_body(stream: &mut TcpStream) -> Vec<u8> {
    read_until(stream, "\r\n\r\n");
    let mut body = vec![0; LENGTH];
    stream.read_exact(&mut body).unwrap();
    body
}

fn read_truncated_body(stream: &mut TcpStream) -> Vec<u8> {
    read_until(stream, "\r\n\r\n");
    let mut body = Vec::new();
    stream.read_to_end(&mut body).unwrap();
    body
}

fn pipe_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd")
        .unwrap()
        .filter_map(|entry| std::fs::metadata(entry.ok()?.path()).ok())
        .filter(|file| file.file_type().is_fifo())
        .count()
}

#[test]
fn pipelined_bodies_stay_apart_and_share_their_connections() {
    world(|w| {
        let connections = Arc::new(AtomicUsize::new(0));
        let accepted = connections.clone();
        backend(w, move |mut stream| {
            accepted.fetch_add(1, Ordering::Relaxed);
            for _ in 0..3 {
                let body = read_body(&mut stream);
                stream.write_all(&response(&body)).unwrap();
            }
        });

        let mut stream = w.connect();
        let mut sender = stream.try_clone().unwrap();
        let requests = [0, 1, 2].map(|seed| request(&content(seed))).concat();
        thread::spawn(move || sender.write_all(&requests).unwrap());

        for seed in 0..3 {
            assert!(read_body(&mut stream) == content(seed), "response {seed}");
        }
        assert_eq!(connections.load(Ordering::Relaxed), 1);
    });
}

#[test]
fn a_backend_that_closes_or_hangs_within_a_body_closes_the_client() {
    for hangs in [false, true] {
        world(|w| {
            backend(w, move |mut stream| {
                read_until(&mut stream, "\r\n\r\n");
                stream.write_all(&response(&content(0)[..LENGTH / 2])).unwrap();
                if hangs {
                    _ = stream.read(&mut [0]);
                }
            });
            w.serve(&[("proxy-read-timeout", "3")]);

            let mut stream = w.connect();
            stream.write_all(GET).unwrap();
            assert!(read_truncated_body(&mut stream) == content(0)[..LENGTH / 2]);
        });
    }
}

#[test]
fn a_client_that_closes_within_a_body_closes_the_backend() {
    world(|w| {
        let (sender, received) = mpsc::channel();
        backend(w, move |mut stream| {
            sender.send(read_truncated_body(&mut stream)).unwrap()
        });

        w.connect()
            .write_all(&request(&content(0)[..LENGTH / 2]))
            .unwrap();
        assert!(received.recv().unwrap() == content(0)[..LENGTH / 2]);
    });
}

#[test]
fn bodies_beyond_the_limit_of_pipes_arrive_too() {
    const CLIENTS: usize = 100;
    world(|w| {
        let body = content(0);
        let message = response(&body);
        let all_started = Arc::new(Barrier::new(CLIENTS + 1));
        let barrier = all_started.clone();
        backend(w, move |mut stream| {
            read_until(&mut stream, "\r\n\r\n");
            let (start, rest) = message.split_at(1000);
            stream.write_all(start).unwrap();
            barrier.wait();
            stream.write_all(rest).unwrap();
        });

        let mut streams: Vec<TcpStream> = (0..CLIENTS).map(|_| w.connect()).collect();
        for stream in &mut streams {
            stream.write_all(GET).unwrap();
            stream.peek(&mut [0]).unwrap();
        }

        // The limit is 64 pipes, with two descriptors each.
        let descriptors = pipe_descriptors();
        assert!((100..2 * CLIENTS).contains(&descriptors), "{descriptors}");

        all_started.wait();
        for stream in &mut streams {
            assert!(read_body(stream) == body);
        }
    });
}
