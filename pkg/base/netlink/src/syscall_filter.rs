//! Denies system calls to a process and its descendants (seccomp).
//!
//! The kernel caches which calls a filter always allows, so these have no overhead.

use std::io;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter};

/// A system call to deny, with the errno to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    Always(libc::c_long, libc::c_int),
    /// Denies the call if its first argument has one of these bits.
    WithFlags(libc::c_long, u32, libc::c_int),
    /// Denies the call if its first argument has this value.
    WithValue(libc::c_long, u32, libc::c_int),
}

/// `AUDIT_ARCH_…` of linux/audit.h.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: u32 = 0xC000_003E;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: u32 = 0xC000_00B7;

// Offsets in `struct seccomp_data`. These architectures are little-endian, so the low half of an argument
// comes first.
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;
const FIRST_ARGUMENT_AT: u32 = 16;
/// The bit that marks calls of the x32 ABI (x86-64 with 32-bit pointers), which numbers them differently.
const X32: u32 = 0x4000_0000;

/// Installs the filter, which cannot be removed. The process must have `no_new_privs`, or CAP_SYS_ADMIN.
pub fn refuse(calls: &[Refused]) -> io::Result<()> {
    let mut program = program(calls);
    let description = libc::sock_fprog {
        len: u16::try_from(program.len()).map_err(io::Error::other)?,
        filter: program.as_mut_ptr(),
    };

    // SAFETY: the kernel copies the program, which lives until the call returns.
    let result = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            0,
            &raw const description,
        )
    };

    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

fn program(calls: &[Refused]) -> Vec<sock_filter> {
    let mut program = vec![
        load(ARCHITECTURE_AT),
        // Other architectures use different system call numbers.
        instruction(BPF_JMP | BPF_JEQ | BPF_K, ARCHITECTURE, 1, 0),
        error(libc::ENOSYS),
        load(NUMBER_AT),
        skip_unless(BPF_JSET, X32, 1),
        error(libc::ENOSYS),
    ];

    for call in calls {
        match *call {
            Refused::Always(number, reason) => {
                program.extend([skip_unless(BPF_JEQ, call_number(number), 1), error(reason)]);
            }
            Refused::WithFlags(number, value, reason) | Refused::WithValue(number, value, reason) => {
                let operator = match call {
                    Refused::WithFlags(..) => BPF_JSET,
                    _ => BPF_JEQ,
                };
                program.extend([
                    skip_unless(BPF_JEQ, call_number(number), 4),
                    load(FIRST_ARGUMENT_AT),
                    skip_unless(operator, value, 1),
                    error(reason),
                    return_action(libc::SECCOMP_RET_ALLOW),
                ]);
            }
        }
    }

    program.push(return_action(libc::SECCOMP_RET_ALLOW));
    program
}

fn load(offset: u32) -> sock_filter {
    instruction(BPF_LD | BPF_W | BPF_ABS, offset, 0, 0)
}

fn return_action(action: u32) -> sock_filter {
    instruction(BPF_RET | BPF_K, action, 0, 0)
}

fn error(errno: libc::c_int) -> sock_filter {
    return_action(libc::SECCOMP_RET_ERRNO | errno.cast_unsigned())
}

/// Runs the next `count` instructions only if the loaded value is this one, or has one of these bits.
fn skip_unless(operator: u32, value: u32, count: u8) -> sock_filter {
    instruction(BPF_JMP | operator | BPF_K, value, 0, count)
}

fn call_number(number: libc::c_long) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn instruction(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter {
        // All codes fit in 16 bits.
        code: u16::try_from(code).unwrap_or_default(),
        jt,
        jf,
        k,
    }
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;
    use nix::sched::{CloneFlags, unshare};
    use nix::sys::prctl::set_no_new_privs;
    use nix::unistd::{getpid, getsid};

    use super::*;

    fn open_socket(domain: libc::c_int) -> libc::c_int {
        // SAFETY: takes numbers only; the test's process closes the descriptor.
        unsafe { libc::socket(domain, libc::SOCK_STREAM, 0) }
    }

    fn install_and_check_filter() {
        set_no_new_privs().unwrap();
        refuse(&[
            Refused::Always(libc::SYS_getsid, libc::EACCES),
            Refused::WithFlags(
                libc::SYS_unshare,
                libc::CLONE_NEWUSER.cast_unsigned(),
                libc::EPERM,
            ),
            Refused::WithValue(libc::SYS_socket, libc::AF_VSOCK.cast_unsigned(), libc::EPERM),
        ])
        .unwrap();

        assert_eq!(getsid(None), Err(Errno::EACCES));
        assert!(getpid().as_raw() > 0);

        assert_eq!(unshare(CloneFlags::CLONE_NEWUSER), Err(Errno::EPERM));
        unshare(CloneFlags::CLONE_FS).unwrap();

        assert_eq!(open_socket(libc::AF_VSOCK), -1);
        assert!(open_socket(libc::AF_UNIX) >= 0);
    }

    /// A filter applies to the calling thread and its children.
    #[test]
    fn only_the_calls_named_are_refused() {
        std::thread::scope(|scope| {
            scope.spawn(install_and_check_filter);
        });

        assert!(getsid(None).is_ok());
    }
}
