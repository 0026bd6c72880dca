//! Forks processes and drops their privileges.

use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use nix::unistd::{ForkResult, Pid};

/// Capabilities, one bit each, as `/proc/PID/status` prints them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities(pub u64);

impl Capabilities {
    fn has(self, capability: u32) -> bool {
        self.0 & (1 << capability) != 0
    }
}

/// Fails unless the calling thread is the only one of the process. The result stays true until this thread
/// starts another.
pub(crate) fn ensure_single_threaded() -> io::Result<()> {
    // Unlike a listing of /proc/self/task, this count is atomic.
    let status = fs::read_to_string("/proc/self/status")?;
    let threads = status.lines().find_map(|line| line.strip_prefix("Threads:"));
    if threads.map(str::trim) == Some("1") {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::ResourceBusy,
        "the process is multithreaded",
    ))
}

unsafe extern "C" {
    /// POSIX.1-2024, glibc 2.34.
    fn _Fork() -> libc::pid_t;
}

/// Forks this process. Fails with [`io::ErrorKind::ResourceBusy`] if it is multithreaded: the child would
/// have only one thread, but inherit the locks of all.
pub fn fork() -> io::Result<ForkResult> {
    ensure_single_threaded()?;

    // glibc's `fork` would free the descriptors of threads that have exited but were not joined, although the
    // child may still join them. Each tokio runtime keeps such a handle. `_Fork` leaves them in place.
    // SAFETY: there is no other thread, so no lock is held and no update is incomplete, except by the caller.
    match unsafe { _Fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(ForkResult::Child),
        child => Ok(ForkResult::Parent {
            child: Pid::from_raw(child),
        }),
    }
}

#[deprecated = "use `fork`: this function also fails if the process has other threads"]
pub fn fork_abandoning_threads() -> io::Result<ForkResult> {
    fork()
}

/// Drops capabilities from the bounding set of this process and of every program that it starts. Needs
/// CAP_SETPCAP.
pub fn limit_capabilities(kept: Capabilities) -> io::Result<()> {
    for capability in (0..u64::BITS).filter(|capability| !kept.has(*capability)) {
        // SAFETY: takes a number and touches no memory.
        let result = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability, 0, 0, 0) };
        if result != 0 {
            let error = io::Error::last_os_error();
            // The number exceeds the last capability that the kernel knows.
            if error.raw_os_error() == Some(libc::EINVAL) {
                break;
            }
            return Err(error);
        }
    }

    Ok(())
}

/// `_LINUX_CAPABILITY_VERSION_3`, with two words for each set.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

#[repr(C)]
struct CapabilityHeader {
    version: u32,
    pid: i32,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct CapabilityWord {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

impl CapabilityWord {
    /// Makes the lower 32 of these capabilities effective and permitted.
    fn new(bits: u64) -> Self {
        let bits = u32::try_from(bits & u64::from(u32::MAX)).unwrap_or_default();
        Self {
            effective: bits,
            permitted: bits,
            inheritable: 0,
        }
    }
}

/// Drops all capabilities of this process except `kept`.
pub fn set_capabilities(kept: Capabilities) -> io::Result<()> {
    let header = CapabilityHeader {
        version: CAPABILITY_VERSION,
        pid: 0,
    };

    let words = [CapabilityWord::new(kept.0), CapabilityWord::new(kept.0 >> 32)];

    // SAFETY: the kernel reads one header and, with this version, two words.
    let result = unsafe { libc::syscall(libc::SYS_capset, &raw const header, words.as_ptr()) };
    Errno::result(result)?;
    Ok(())
}

/// Restores the default signal dispositions, for a program that is about to be executed.
pub fn reset_signals() -> io::Result<()> {
    for each in Signal::iterator().filter(|each| !matches!(each, Signal::SIGKILL | Signal::SIGSTOP)) {
        // SAFETY: the default action runs none of our code in signal context.
        unsafe { signal(each, SigHandler::SigDfl) }?;
    }

    Ok(SigSet::empty().thread_set_mask()?)
}

/// Sets close-on-exec on all descriptors above standard error.
pub fn close_descriptors_on_exec() -> io::Result<()> {
    // SAFETY: changes a flag of descriptors, which stay open.
    let result = unsafe {
        libc::syscall(
            libc::SYS_close_range,
            3,
            libc::c_uint::MAX,
            libc::CLOSE_RANGE_CLOEXEC,
        )
    };
    if result == 0 {
        return Ok(());
    }

    // The flag needs Linux 5.11.
    for entry in std::fs::read_dir("/proc/self/fd")? {
        if let Ok(descriptor @ 3..) = entry?.file_name().to_string_lossy().parse::<libc::c_int>() {
            // SAFETY: changes a flag of a descriptor, which stays open.
            Errno::result(unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) })?;
        }
    }
    Ok(())
}

/// Sets a terminal's window size, which notifies the programs that use it.
pub fn resize_terminal(terminal: impl AsFd, columns: u16, rows: u16) -> io::Result<()> {
    let size = libc::winsize {
        ws_row: rows,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: the kernel reads one `winsize`.
    let result = unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
    Errno::result(result)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_with_several_threads_is_not_forked() {
        // The harness runs each test in a thread of its own.
        let error = std::thread::scope(|scope| scope.spawn(fork).join().unwrap().unwrap_err());
        assert!(error.to_string().contains("multithreaded"), "{error}");
    }

    #[test]
    fn a_terminal_has_the_size_that_it_was_given() {
        let terminal = nix::pty::openpty(None, None).unwrap();
        resize_terminal(&terminal.master, 132, 50).unwrap();

        let mut size = libc::winsize {
            ws_row: 0,
            ws_col: 0,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        // SAFETY: the kernel writes one `winsize`.
        unsafe { libc::ioctl(terminal.slave.as_raw_fd(), libc::TIOCGWINSZ, &raw mut size) };
        assert_eq!(size.ws_col, 132);
        assert_eq!(size.ws_row, 50);
    }
}
