//! Turns a child of the supervisor into a program in the container.

use std::convert::Infallible;
use std::ffi::CString;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::pty::{grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{
    Gid, Pid, Uid, chdir, dup2_stderr, dup2_stdin, dup2_stdout, execve, fchown, setgroups, sethostname,
    setresgid, setresuid, setsid,
};
use svcnet_netlink::descriptors;
use svcnet_netlink::process::{self, Capabilities};
use svcnet_netlink::syscall_filter::{self, Refused};

use super::directory::{Directory, Record};
use super::root;
use crate::container::{ContainerSpec, User};

/// The default capabilities of container engines, without MKNOD, because devices must not work, and
/// AUDIT_WRITE, because the audit log is the host's.
const CAPABILITIES: Capabilities = Capabilities(
    1 << 0 // CHOWN
    | 1 << 1 // DAC_OVERRIDE
    | 1 << 3 // FOWNER
    | 1 << 4 // FSETID
    | 1 << 5 // KILL
    | 1 << 6 // SETGID
    | 1 << 7 // SETUID
    | 1 << 8 // SETPCAP
    | 1 << 10 // NET_BIND_SERVICE
    | 1 << 13 // NET_RAW
    | 1 << 18 // SYS_CHROOT
    | 1 << 31, // SETFCAP
);

/// System calls that reach resources without a namespace, or create new namespaces with all capabilities. A
/// filter cannot inspect the flags of `clone3`, and the C library falls back if it does not exist. `io_uring`
/// would bypass the filter.
const DENIED_SYSCALLS: [Refused; 14] = [
    Refused::Always(libc::SYS_add_key, libc::EPERM),
    Refused::Always(libc::SYS_keyctl, libc::EPERM),
    Refused::Always(libc::SYS_request_key, libc::EPERM),
    Refused::Always(libc::SYS_syslog, libc::EPERM),
    Refused::Always(libc::SYS_bpf, libc::EPERM),
    Refused::Always(libc::SYS_perf_event_open, libc::EPERM),
    Refused::Always(libc::SYS_userfaultfd, libc::EPERM),
    Refused::Always(libc::SYS_io_uring_setup, libc::EPERM),
    Refused::Always(libc::SYS_io_uring_enter, libc::EPERM),
    Refused::Always(libc::SYS_io_uring_register, libc::EPERM),
    Refused::Always(libc::SYS_clone3, libc::ENOSYS),
    Refused::WithFlags(libc::SYS_clone, NEW_NAMESPACES, libc::EPERM),
    Refused::WithFlags(libc::SYS_unshare, NEW_NAMESPACES, libc::EPERM),
    Refused::WithValue(libc::SYS_socket, libc::AF_VSOCK.cast_unsigned(), libc::EPERM),
];
const NEW_NAMESPACES: u32 = (libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET)
    .cast_unsigned();

/// The default PATH of container engines.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The stdin, stdout and stderr of a program.
pub(super) enum Streams {
    Separate([OwnedFd; 3]),
    /// A new terminal of the container, whose other end is sent here.
    Terminal(UnixStream),
}

/// A program to run in the container of a record.
pub(super) struct Program<'a> {
    pub(super) record: &'a Record,
    pub(super) command: &'a [String],
    pub(super) streams: Streams,
}

impl Program<'_> {
    /// Turns this process, which is PID 1 of a new PID namespace, into the container's main process.
    pub(super) fn start_container(self, directory: &Directory) -> anyhow::Result<Infallible> {
        self.record.cgroup.enter()?;
        unshare(CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWCGROUP)
            .context("create namespaces")?;
        sethostname(&self.record.spec.hostname).context("set the host name")?;
        umask(Mode::from_bits_truncate(0o022));
        root::enter(directory, self.record)?;
        self.exec()
    }

    /// Turns this process, which is in the container's PID namespace, into an additional program of the
    /// container.
    pub(super) fn join_container(self, main_pid: Pid) -> anyhow::Result<Infallible> {
        self.record.cgroup.enter()?;
        let namespaces = [
            ("uts", CloneFlags::CLONE_NEWUTS),
            ("ipc", CloneFlags::CLONE_NEWIPC),
            ("cgroup", CloneFlags::CLONE_NEWCGROUP),
            ("mnt", CloneFlags::CLONE_NEWNS),
        ];

        let opened =
            namespaces.map(|(name, kind)| (fs::File::open(format!("/proc/{main_pid}/ns/{name}")), kind));
        for (namespace, kind) in opened {
            let namespace = namespace.map_err(|_| anyhow!("the container has exited"))?;
            setns(namespace, kind).context("enter the container")?;
        }

        umask(Mode::from_bits_truncate(0o022));
        self.exec()
    }

    fn exec(self) -> anyhow::Result<Infallible> {
        let spec = &self.record.spec;
        _ = setsid();
        let has_terminal = matches!(self.streams, Streams::Terminal(_));
        self.streams.connect(spec.user).context("connect its streams")?;

        let directory = if spec.working_dir.as_os_str().is_empty() {
            Path::new("/")
        } else {
            &spec.working_dir
        };
        chdir(directory).with_context(|| format!("enter the working directory {}", directory.display()))?;

        let environment = environment(spec, has_terminal);
        if self.record.cgroup.lacks_memory_controller()
            && let Some(bytes) = spec.limits.memory
        {
            setrlimit(Resource::RLIMIT_DATA, bytes, bytes).context("limit its memory")?;
        }

        process::reset_signals().context("reset signals")?;
        process::close_descriptors_on_exec().context("close descriptors")?;
        restrict(spec)?;
        let path = environment.iter().find(|(name, _)| name == "PATH");
        run(self.command, path.map_or(PATH, |(_, path)| path), &environment)
    }
}

impl Streams {
    fn connect(self, user: User) -> anyhow::Result<()> {
        let [input, output, errors] = match self {
            Self::Separate(streams) => streams,
            Self::Terminal(to) => {
                let master = posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC)?;
                grantpt(&master)?;
                unlockpt(&master)?;
                // The first terminal that a session leader opens becomes its controlling terminal.
                let slave = OpenOptions::new()
                    .read(true)
                    .write(true)
                    .open(ptsname_r(&master)?)?;
                descriptors::send(&to, &[master.as_fd()])?;
                [slave.try_clone()?.into(), slave.try_clone()?.into(), slave.into()]
            }
        };

        for stream in [&input, &output, &errors] {
            // Lets a non-root program open /dev/stdout. /dev/null is shared, so it keeps its owner.
            let stat = nix::sys::stat::fstat(stream)?;
            if stat.st_rdev != nix::sys::stat::makedev(1, 3) {
                fchown(stream, Some(Uid::from_raw(user.uid)), None)?;
            }
        }

        dup2_stdin(input)?;
        dup2_stdout(output)?;
        dup2_stderr(errors)?;
        Ok(())
    }
}

/// The variables of the container, and those that container engines add.
fn environment(spec: &ContainerSpec, has_terminal: bool) -> Vec<(String, String)> {
    let mut environment = spec.env.clone();
    let accounts = read_accounts().unwrap_or_default();
    let home = home_of(spec.user.uid, &accounts).unwrap_or("/");
    let mut added = vec![("PATH", PATH), ("HOSTNAME", &spec.hostname), ("HOME", home)];
    if has_terminal {
        added.push(("TERM", "xterm"));
    }

    for (name, value) in added {
        if !environment.iter().any(|(existing, _)| existing == name) {
            environment.push((name.to_string(), value.to_string()));
        }
    }

    environment
}

/// Reads /etc/passwd defensively: the container may have replaced it with a huge file, a device or a FIFO.
fn read_accounts() -> std::io::Result<String> {
    use std::io::Read as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    const LENGTH_MAX: u64 = 1 << 20;

    let file = fs::File::options()
        .read(true)
        .custom_flags(nix::libc::O_NONBLOCK)
        .open("/etc/passwd")?;
    let mut text = String::new();
    file.take(LENGTH_MAX).read_to_string(&mut text)?;
    Ok(text)
}

fn home_of(uid: u32, accounts: &str) -> Option<&str> {
    let uid = uid.to_string();
    accounts.lines().find_map(|line| {
        // NAME:PASSWORD:UID:GID:COMMENT:HOME:SHELL
        let mut fields = line.split(':');
        if fields.nth(2)? == uid {
            fields.nth(2)
        } else {
            None
        }
    })
}

/// Drops all privileges that the container must not have.
fn restrict(spec: &ContainerSpec) -> anyhow::Result<()> {
    let failed = "drop privileges";
    process::limit_capabilities(CAPABILITIES).context(failed)?;
    let groups: Vec<Gid> = spec.groups.iter().copied().map(Gid::from_raw).collect();
    setgroups(&groups).context(failed)?;

    let uid = Uid::from_raw(spec.user.uid);
    let gid = Gid::from_raw(spec.user.gid);
    setresgid(gid, gid, gid).context(failed)?;
    setresuid(uid, uid, uid).context(failed)?;

    if uid.is_root() {
        process::set_capabilities(CAPABILITIES).context(failed)?;
    }

    // Changing the user clears the parent-death signal, so set it afterwards.
    prctl::set_pdeathsig(Signal::SIGKILL).context(failed)?;
    prctl::set_no_new_privs().context(failed)?;
    syscall_filter::refuse(&DENIED_SYSCALLS).context("refuse system calls")
}

/// Executes the program. Error messages match those of runc, which users search for.
fn run(command: &[String], path: &str, environment: &[(String, String)]) -> anyhow::Result<Infallible> {
    let Some(name) = command.first() else {
        bail!("no command specified");
    };

    let arguments: Vec<CString> = command
        .iter()
        .map(|word| CString::new(word.as_str()))
        .collect::<Result<_, _>>()?;
    let environment: Vec<CString> = environment
        .iter()
        .map(|(name, value)| CString::new(format!("{name}={value}")))
        .collect::<Result<_, _>>()?;

    let candidates: Vec<String> = if name.contains('/') {
        vec![name.clone()]
    } else {
        path.split(':')
            .map(|directory| format!("{directory}/{name}"))
            .collect()
    };

    let mut reason = None;
    for candidate in candidates {
        let Err(error) = execve(&CString::new(candidate)?, &arguments, &environment);
        match error {
            Errno::ENOENT | Errno::ENOTDIR => {}
            Errno::EACCES => reason = Some(error),
            error => return Err(exec_error(name, Some(error))),
        }
    }

    Err(exec_error(name, reason))
}

fn exec_error(name: &str, reason: Option<Errno>) -> anyhow::Error {
    match reason {
        Some(Errno::EACCES) => anyhow!("exec: {name:?}: permission denied"),
        Some(Errno::ENOEXEC) => anyhow!("exec: {name:?}: exec format error"),
        Some(reason) => anyhow!("exec: {name:?}: {}", reason.desc()),
        None if name.contains('/') => anyhow!("exec: {name:?}: stat {name}: no such file or directory"),
        None => anyhow!("exec: {name:?}: executable file not found in $PATH"),
    }
}

/// Whether a start error, which the supervisor passes on as text, is that of a missing program.
pub(crate) fn is_program_not_found(message: &str) -> bool {
    message.split_once("exec: ").is_some_and(|(_, reason)| {
        reason.contains("no such file or directory") || reason.contains("executable file not found")
    })
}

/// Runs the body in a child, which must not return from it, and writes its error to `errors`.
pub(super) fn exec_or_report(errors: OwnedFd, body: impl FnOnce() -> anyhow::Result<Infallible>) -> ! {
    let Err(error) = body();
    _ = fs::File::from(errors).write_all(format!("{error:#}").as_bytes());
    std::process::exit(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_home_directory_is_that_of_the_user() {
        let accounts =
            "root:x:0:0:root:/root:/bin/bash\nwww-data:x:33:33:www-data:/var/www:/usr/sbin/nologin\n";
        assert_eq!(home_of(0, accounts), Some("/root"));
        assert_eq!(home_of(33, accounts), Some("/var/www"));
        assert_eq!(home_of(3, accounts), None);
    }

    fn variable(name: &str, value: &str) -> (String, String) {
        (name.to_string(), value.to_string())
    }

    #[test]
    fn variables_of_the_container_come_first() {
        let spec = ContainerSpec {
            hostname: "web-1".to_string(),
            env: vec![variable("PATH", "/app")],
            ..ContainerSpec::default()
        };

        let environment = environment(&spec, true);

        assert_eq!(environment[0], variable("PATH", "/app"));
        assert_eq!(environment[1], variable("HOSTNAME", "web-1"));
        assert_eq!(environment.last(), Some(&variable("TERM", "xterm")));
    }
}
