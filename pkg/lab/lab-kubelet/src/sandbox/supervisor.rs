//! The parent of a container's processes.
//!
//! It outlives the agent that started it. It does everything in one thread, which sleeps in `poll` while the
//! container is silent.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::socket::{getsockopt, sockopt};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, dup2_stderr, dup2_stdin, dup2_stdout, pipe2, setsid};
use svcnet_netlink::netns::NetNs;
use svcnet_netlink::{descriptors, process, sysctl};

use super::directory::{Directory, Record};
use super::log::Log;
use super::output::{AttachedClient, Output, StdioEnds};
use super::program::{self, Program, Streams};
use super::protocol::Request;
use crate::container::Exit;

/// How long to wait for slow attached clients after the container has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the container that the agent has described in the directory. Returns immediately, while a child of
/// this process continues. Stderr is closed once the container is running, and is empty unless the start
/// failed.
pub fn supervise(directory: &Path) -> anyhow::Result<()> {
    // The container must not ptrace children of this process before they are restricted.
    prctl::set_dumpable(false)?;
    if let ForkResult::Parent { .. } = process::fork()? {
        return Ok(());
    }

    setsid()?;
    // The kernel would name this process after /proc/self/exe, through which the agent starts it.
    prctl::set_name(c"svcnet")?;

    let directory = Directory::new(directory.to_path_buf());
    let record = directory.record()?;
    let supervisor = Supervisor::start(&directory, record)?;

    let null = File::options().read(true).write(true).open("/dev/null")?;
    dup2_stdin(&null)?;
    dup2_stdout(&null)?;
    dup2_stderr(&null)?;

    supervisor.run()
}

struct Supervisor<'a> {
    directory: &'a Directory,
    record: Record,
    log: Log,
    requests: UnixListener,
    signals: SignalFd,
    /// The container's main process.
    main_pid: Pid,
    /// The other end of the container's stdin, or its terminal.
    input: Option<OwnedFd>,
    outputs: Vec<Output>,
    attached: Vec<AttachedClient>,
    clients: Vec<Client>,
}

/// A client that waits for the exit of a program that it started, or of the container.
struct Client {
    connection: UnixStream,
    program: Option<Pid>,
    is_disconnected: bool,
}

#[derive(Debug, Clone, Copy)]
enum Source {
    Signals,
    Requests,
    Output(usize),
    AttachedClient(usize),
    Client(usize),
}

impl<'a> Supervisor<'a> {
    fn start(directory: &'a Directory, record: Record) -> anyhow::Result<Self> {
        if let Some(netns) = &record.spec.netns {
            NetNs::open(netns)?.enter_this_thread()?;
            // As with containerd, non-root programs may listen on port 80 and use ping.
            sysctl::set("net/ipv4/ip_unprivileged_port_start", "0")?;
            sysctl::set("net/ipv4/ping_group_range", "0\t2147483647")?;
        }

        let signals = block_signals().context("receive signals")?;
        let requests = directory.listen().context("listen for the agent")?;
        let log =
            Log::open(&record.spec.log).with_context(|| format!("open {}", record.spec.log.display()))?;
        let (main_pid, ends) = start_container(directory, &record)?;
        let (input, outputs) = ends.open()?;

        Ok(Self {
            directory,
            record,
            log,
            requests,
            signals,
            main_pid,
            input,
            outputs,
            attached: Vec::new(),
            clients: Vec::new(),
        })
    }

    fn run(mut self) -> anyhow::Result<()> {
        loop {
            for (source, events) in self.wait()? {
                match source {
                    // `reap` collects exited children. SIGTERM is ignored: a lab also sends it to the
                    // container's processes, and this process waits for them to exit.
                    Source::Signals => while let Ok(Some(_)) = self.signals.read_signal() {},
                    Source::Requests => self.accept(),
                    Source::Output(index) => {
                        self.copy(index);
                    }
                    Source::AttachedClient(index) if events.contains(PollFlags::POLLOUT) => {
                        self.attached[index].add(&[])
                    }
                    Source::AttachedClient(index) => self.attached[index].close(),
                    Source::Client(index) => self.clients[index].hang_up(),
                }
            }

            if let Some(code) = self.reap() {
                return self.finish(code);
            }

            self.outputs.retain(|output| !output.is_closed);
            let outputs = &self.outputs;
            // A client learns that a stream has ended when its copy is closed.
            self.attached.retain(|client| {
                let is_open = outputs.iter().any(|output| output.is_stderr == client.is_stderr);
                !client.is_disconnected() && (is_open || client.has_backlog())
            });
            self.clients.retain(|client| !client.is_disconnected);
        }
    }

    /// Sleeps until something happens.
    fn wait(&self) -> nix::Result<Vec<(Source, PollFlags)>> {
        let mut sources = vec![Source::Signals, Source::Requests];
        let mut fds = vec![
            PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.requests.as_fd(), PollFlags::POLLIN),
        ];

        for (index, output) in self.outputs.iter().enumerate() {
            // A client that does not read blocks the container, as a terminal does.
            let is_blocked = self
                .attached
                .iter()
                .any(|client| client.is_stderr == output.is_stderr && client.has_backlog());
            if !is_blocked {
                sources.push(Source::Output(index));
                fds.push(PollFd::new(output.from.as_fd(), PollFlags::POLLIN));
            }
        }

        for (index, client) in self.attached.iter().enumerate() {
            let events = if client.has_backlog() {
                PollFlags::POLLOUT
            } else {
                PollFlags::empty()
            };
            sources.push(Source::AttachedClient(index));
            fds.push(PollFd::new(client.to.as_fd(), events));
        }

        for (index, client) in self.clients.iter().enumerate() {
            // `poll` always reports a closed connection.
            sources.push(Source::Client(index));
            fds.push(PollFd::new(client.connection.as_fd(), PollFlags::empty()));
        }

        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error),
        }

        Ok(sources
            .into_iter()
            .zip(&fds)
            .map(|(source, fd)| (source, fd.revents().unwrap_or(PollFlags::empty())))
            .filter(|(_, events)| !events.is_empty())
            .collect())
    }

    /// Copies output to the log and to clients. Returns whether there was any.
    fn copy(&mut self, index: usize) -> bool {
        let entries = self.outputs[index].read(&mut self.attached);
        // A full disk must not terminate the container.
        _ = self.log.append(entries.as_deref().unwrap_or_default());
        entries.is_some()
    }

    fn accept(&mut self) {
        let Ok((mut connection, _)) = self.requests.accept() else {
            return;
        };

        // This fails if the agent was killed in between.
        let Ok((request, fds)) = Request::receive(&mut connection) else {
            return;
        };

        let program = match request {
            Request::Wait => None,
            Request::Exec { command, terminal } => {
                let Ok(program) = self.exec(&command, terminal, &connection, fds) else {
                    return;
                };
                Some(program)
            }
            Request::Signal(number) => {
                let sent = Signal::try_from(number).and_then(|signal| kill(self.main_pid, signal));
                if let Err(error) = sent {
                    _ = connection.write_all(error.desc().as_bytes());
                }
                return;
            }
            Request::Attach { stdin, streams } => {
                _ = self.attach(stdin, &streams, fds, &connection);
                return;
            }
        };

        self.clients.push(Client {
            connection,
            program,
            is_disconnected: false,
        });
    }

    /// Starts an additional program in the container.
    fn exec(
        &self,
        command: &[String],
        terminal: bool,
        connection: &UnixStream,
        fds: Vec<OwnedFd>,
    ) -> anyhow::Result<Pid> {
        let mut fds = fds.into_iter();
        let error_pipe = fds.next().context("the request has no error pipe")?;
        let streams = if terminal {
            Streams::Terminal(connection.try_clone()?)
        } else {
            let streams: Result<[OwnedFd; 3], _> = fds.collect::<Vec<_>>().try_into();
            Streams::Separate(streams.ok().context("the request must have three streams")?)
        };

        let program = Program {
            record: &self.record,
            command,
            streams,
        };

        match process::fork() {
            Ok(ForkResult::Parent { child }) => Ok(child),
            Ok(ForkResult::Child) => {
                program::exec_or_report(error_pipe, || program.join_container(self.main_pid))
            }
            // The container's main process has just exited.
            Err(error) => {
                File::from(error_pipe).write_all(b"the container has exited")?;
                Err(error.into())
            }
        }
    }

    fn attach(
        &mut self,
        stdin: bool,
        streams: &[bool],
        fds: Vec<OwnedFd>,
        connection: &UnixStream,
    ) -> anyhow::Result<()> {
        for (is_stderr, to) in streams.iter().zip(fds) {
            self.attached.push(AttachedClient::new(to, *is_stderr)?);
        }

        let terminal = self.record.spec.terminal;
        let input = if stdin || terminal {
            self.input.as_ref().map(AsFd::as_fd)
        } else {
            None
        };
        descriptors::send(connection, input.as_slice())?;
        if stdin && !terminal && self.record.spec.stdin_once {
            // Stdin is closed when the client closes its copy.
            self.input = None;
        }

        Ok(())
    }

    /// Reaps exited programs. Returns the exit code of the main process, whose exit terminates all others.
    fn reap(&mut self) -> Option<i32> {
        loop {
            let (pid, code) = match waitpid(None::<Pid>, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => (pid, code),
                Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, 128 + signal as i32),
                Err(Errno::EINTR) => continue,
                _ => return None,
            };
            if pid == self.main_pid {
                return Some(code);
            }

            let exit = Exit {
                code,
                out_of_memory: false,
            };
            for client in self
                .clients
                .iter_mut()
                .filter(|client| client.program == Some(pid))
            {
                client.program = None;
                client.is_disconnected = true;
                // The client may have disconnected.
                _ = client
                    .connection
                    .write_all(&serde_json::to_vec(&exit).unwrap_or_default());
            }
        }
    }

    fn finish(mut self, code: i32) -> anyhow::Result<()> {
        if self.record.target.is_some() {
            // The kernel kills the other processes only when PID 1 of their namespace exits.
            self.record.cgroup.kill();
        }

        for index in 0..self.outputs.len() {
            // All processes have exited, so no more output can arrive.
            while !self.outputs[index].is_closed && self.copy(index) {}
        }

        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while let Some(client) = self.attached.iter_mut().find(|client| client.has_backlog()) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let mut polled = [PollFd::new(client.to.as_fd(), PollFlags::POLLOUT)];
            if poll(&mut polled, PollTimeout::try_from(remaining)?)? == 0 {
                break;
            }
            client.add(&[]);
        }

        let exit = Exit {
            code,
            out_of_memory: self.record.cgroup.was_oom_killed(),
        };
        self.directory.write_exit(&exit)?;
        self.record.cgroup.remove();
        // Clients learn that the container has exited when this process closes their connections.
        Ok(self.directory.remove_contents()?)
    }
}

impl Client {
    fn hang_up(&mut self) {
        if let Some(program) = self.program {
            _ = kill(program, Signal::SIGHUP);
        }
        self.is_disconnected = true;
    }
}

fn block_signals() -> nix::Result<SignalFd> {
    let mut mask = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
        mask.add(signal);
    }
    mask.thread_block()?;
    SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)
}

/// Starts the main process. All later children of this process are also in its PID namespace.
fn start_container(directory: &Directory, record: &Record) -> anyhow::Result<(Pid, StdioEnds)> {
    match &record.target {
        None => unshare(CloneFlags::CLONE_NEWPID).context("create a process namespace")?,
        Some(target) => join_pid_namespace(&Directory::new(target.clone()))?,
    }

    let (errors, error_pipe) = pipe2(OFlag::O_CLOEXEC)?;
    let (streams, ends) = StdioEnds::new(record.spec.terminal, record.spec.stdin)?;
    let program = Program {
        record,
        command: &record.spec.command,
        streams,
    };

    let main_pid = match process::fork()? {
        ForkResult::Parent { child } => child,
        ForkResult::Child => program::exec_or_report(error_pipe, || program.start_container(directory)),
    };
    drop(program);
    drop(error_pipe);

    // EOF means that the program is running.
    let mut error = String::new();
    File::from(errors).read_to_string(&mut error)?;
    if !error.is_empty() {
        waitpid(main_pid, None)?;
        bail!(error);
    }

    Ok((main_pid, ends))
}

/// Makes later children of this process start in the PID namespace of another container.
fn join_pid_namespace(target: &Directory) -> anyhow::Result<()> {
    let name = target.path().file_name().unwrap_or_default().display();
    let connection = Request::Wait
        .send(target, &[])
        .map_err(|_| anyhow::anyhow!("the target container {name} is not running"))?;

    // The peer is the target's supervisor, whose children are in that namespace.
    let supervisor = getsockopt(&connection, sockopt::PeerCredentials)?.pid();
    File::open(format!("/proc/{supervisor}/ns/pid_for_children"))
        .map_err(anyhow::Error::from)
        .and_then(|namespace| Ok(setns(namespace, CloneFlags::CLONE_NEWPID)?))
        .with_context(|| format!("join the processes of container {name}"))
}
