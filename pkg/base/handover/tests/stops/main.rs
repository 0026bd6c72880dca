//! Stops processes whose other threads hold locks. A fork needs a process without the thread of libtest, so
//! this program has its own harness, and starts itself as the process under test.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod process;

use std::ffi::OsString;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use socket2::Type;
use svcnet_handover::{Inherited, Keeper, Part, holder, terminate_keepers};

use crate::process::Fault;

const TIMEOUT: Duration = Duration::from_secs(60);
const ROUNDS: usize = 20;

const TESTS: [(&str, fn()); 3] = [
    ("connections_survive_busy_locks", connections_survive_busy_locks),
    ("connections_survive_a_full_pipe", connections_survive_a_full_pipe),
    ("clients_wait_if_a_thread_hangs", clients_wait_if_a_thread_hangs),
];

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    match &args[..] {
        [command, rest @ ..] if command == holder::COMMAND => return holder::main(rest),
        [command, run_dir, fault] if command == process::COMMAND => {
            process::run(Path::new(run_dir), Fault::from_arg(fault).unwrap());
            return ExitCode::SUCCESS;
        }
        _ => {}
    }

    // The arguments of cargo and nextest that matter here.
    let args: Vec<&str> = args.iter().map(|arg| arg.to_str().unwrap()).collect();
    if args.contains(&"--ignored") {
        return ExitCode::SUCCESS;
    }

    let filters: Vec<&&str> = args.iter().filter(|arg| !arg.starts_with("--")).collect();
    for (name, test) in TESTS {
        if args.contains(&"--list") {
            println!("{name}: test");
        } else if filters.is_empty() || filters.iter().any(|filter| name.contains(**filter)) {
            test();
        }
    }
    ExitCode::SUCCESS
}

/// A process under test. It stops when its standard input is closed.
struct Server {
    child: Child,
    address: SocketAddr,
}

/// What the process reports about its stop.
#[derive(Debug, PartialEq)]
enum Outcome {
    Forked,
    NotForked { reason: String },
}

impl Server {
    fn start(run_dir: &Path, fault: Fault, stderr: Stdio) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .arg(process::COMMAND)
            .arg(run_dir)
            .arg(fault.to_arg())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .unwrap();

        let address = read_line(&mut child).parse().unwrap();
        Self { child, address }
    }

    fn stop(&mut self) -> Outcome {
        drop(self.child.stdin.take());
        let report = read_line(&mut self.child);
        assert!(self.child.wait().unwrap().success());

        match report.as_str() {
            process::FORKED => Outcome::Forked,
            _ => Outcome::NotForked { reason: report },
        }
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    }
}

fn read_line(child: &mut Child) -> String {
    let output = BufReader::new(child.stdout.as_mut().unwrap());
    output.lines().next().unwrap().unwrap()
}

/// The number of requests on this connection, which only the memory of the server knows.
fn request(mut stream: &TcpStream) -> u8 {
    let mut count = [0];
    stream.write_all(&[0]).unwrap();
    stream.read_exact(&mut count).unwrap();
    count[0]
}

fn take_over(run_dir: &Path) -> Inherited {
    let next = Keeper::new(run_dir, process::TIMEOUTS);
    next.handover(Part::Ingress).take().unwrap()
}

fn assert_keeper_serves(fault: Fault, stderr: Stdio) {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start(dir.path(), fault, stderr);
    let connection = server.connect();
    assert_eq!(request(&connection), 1);

    assert_eq!(server.stop(), Outcome::Forked);
    for expected in 2..5 {
        assert_eq!(request(&connection), expected);
    }
    assert_eq!(request(&server.connect()), 1);

    assert_eq!(terminate_keepers(dir.path()), 1);
    assert!(TcpStream::connect(server.address).is_err());
}

fn connections_survive_busy_locks() {
    for _ in 0..ROUNDS {
        assert_keeper_serves(Fault::None, Stdio::null());
    }
}

fn connections_survive_a_full_pipe() {
    assert_keeper_serves(Fault::FullPipe, Stdio::piped());
}

fn clients_wait_if_a_thread_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start(dir.path(), Fault::Hang, Stdio::null());

    let Outcome::NotForked { reason } = server.stop() else {
        panic!("the process has forked");
    };
    assert!(reason.contains("threads are still running"), "{reason}");
    assert!(reason.contains("hung"), "{reason}");

    let client = server.connect();
    let socket = take_over(dir.path())
        .claim(Type::STREAM, server.address)
        .remove(0);
    let listener = TcpListener::from(socket);
    listener.set_nonblocking(false).unwrap();

    let (_, peer) = listener.accept().unwrap();
    assert_eq!(peer, client.local_addr().unwrap());
}
