//! The process under test: a part that needs the same locks as the threads that outlast the stop.

use std::ffi::OsStr;
use std::hint::black_box;
use std::io::{self, Read as _};
use std::net::TcpListener;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use svcnet_handover::{Forked, Handover, Keeper, Part, Timeouts};
use svcnet_runtime::output;
use svcnet_runtime::telemetry::{self, LogFormat};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::TIMEOUT;

pub(crate) const COMMAND: &str = "process-under-test";
/// The line that the process prints after a fork.
pub(crate) const FORKED: &str = "forked";
pub(crate) const TIMEOUTS: Timeouts = Timeouts {
    grace: TIMEOUT,
    drain: Duration::ZERO,
};
/// How long the other threads continue after the stop, as a computation would.
const OVERRUN: Duration = Duration::from_millis(30);

static STOPPED_AT: OnceLock<Instant> = OnceLock::new();
static STATE: Mutex<()> = Mutex::new(());

/// Each takes a lock of the process. Some sleep with it, so that their thread looks idle.
const LOCK_USERS: [fn(); 6] = [
    || drop(black_box(vec![0_u8; 64 << 10])),
    || sleep_with(io::stderr().lock()),
    || sleep_with(STATE.lock().unwrap()),
    || tracing::warn!("a line"),
    || metrics::counter!("uses_total", "thread" => format!("{:?}", std::thread::current().id())).increment(1),
    || std::thread::spawn(|| {}).join().unwrap(),
];

#[derive(Clone, Copy)]
pub(crate) enum Fault {
    None,
    /// A thread never exits.
    Hang,
    /// The log is not read.
    FullPipe,
}

impl Fault {
    pub(crate) fn to_arg(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Hang => "hang",
            Self::FullPipe => "full-pipe",
        }
    }

    pub(crate) fn from_arg(arg: &OsStr) -> Option<Self> {
        [Self::None, Self::Hang, Self::FullPipe]
            .into_iter()
            .find(|fault| arg == fault.to_arg())
    }
}

fn sleep_with<T>(_guard: T) {
    std::thread::sleep(Duration::from_millis(1));
}

pub(crate) fn run(run_dir: &Path, fault: Fault) {
    telemetry::log_to_stderr("info", LogFormat::Text).unwrap();
    telemetry::record_metrics().unwrap();

    let keeper = Keeper::new(run_dir, TIMEOUTS);
    let handover = keeper.handover(Part::Ingress);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let serving = serve(handover.clone(), listener.try_clone().unwrap());
    handover.spawn("ingress", serving).unwrap();

    for use_lock in LOCK_USERS {
        std::thread::spawn(move || {
            while STOPPED_AT.get().is_none_or(|at| at.elapsed() < OVERRUN) {
                use_lock();
                std::thread::sleep(Duration::from_micros(10));
            }
        });
    }

    let mut timeout = TIMEOUT;
    match fault {
        Fault::None => {}
        Fault::Hang => {
            let thread = std::thread::Builder::new().name("hung".to_string());
            thread.spawn(|| std::thread::sleep(10 * TIMEOUT)).unwrap();
            timeout = 10 * OVERRUN;
        }
        Fault::FullPipe => tracing::warn!("{}", "x".repeat(1 << 20)),
    }

    println!("{}", listener.local_addr().unwrap());
    io::stdin().read_to_end(&mut Vec::new()).unwrap();

    STOPPED_AT.set(Instant::now()).unwrap();
    handover.offer(&[listener.as_fd()]);
    drop(listener);

    match keeper.fork_before(Instant::now() + timeout, &[output::THREAD], output::suspend) {
        Ok(Some(Forked::Keeper)) => keeper.serve().unwrap(),
        Ok(Some(Forked::Parent)) => println!("{FORKED}"),
        Ok(None) => println!("finished"),
        Err(error) => {
            keeper.pass_sockets_to_holder().unwrap();
            println!("{error}");
        }
    }
}

async fn serve(handover: Handover, listener: TcpListener) {
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    loop {
        tokio::select! {
            _ = handover.released() => return,
            accepted = listener.accept() => {
                let (stream, _) = accepted.unwrap();
                tokio::spawn(count_requests(stream));
            }
        }
    }
}

async fn count_requests(mut stream: tokio::net::TcpStream) {
    let mut count = 0;
    while stream.read_u8().await.is_ok() {
        // In the keeper, the runtime joins the last blocking thread of the parent.
        for use_lock in LOCK_USERS {
            tokio::task::spawn_blocking(use_lock).await.unwrap();
        }

        count += 1;
        stream.write_u8(count).await.unwrap();
    }
}
