//! Runs each test in a process with one thread and in namespaces of its own, which end with it: also if it is
//! killed.

use std::fs;
use std::process::ExitCode;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::ForkResult;
use svcnet_netlink::process;

pub(crate) type Test = (&'static str, fn());

fn is_selected(name: &str, filters: &[&str], is_exact: bool) -> bool {
    if filters.is_empty() {
        return true;
    }

    if is_exact {
        filters.contains(&name)
    } else {
        filters.iter().any(|filter| name.contains(filter))
    }
}

/// Understands the arguments of cargo and nextest that matter here.
pub(crate) fn run(tests: &[Test], args: &[String]) -> ExitCode {
    if args.iter().any(|arg| arg == "--list") {
        // No test is ignored.
        if !args.iter().any(|arg| arg == "--ignored") {
            for (name, _) in tests {
                println!("{name}: test");
            }
        }
        return ExitCode::SUCCESS;
    }

    let filters: Vec<&str> = args
        .iter()
        .filter(|arg| !arg.starts_with("--"))
        .map(String::as_str)
        .collect();
    let is_exact = args.iter().any(|arg| arg == "--exact");

    let mut all_pass = true;
    for (name, test) in tests
        .iter()
        .filter(|(name, _)| is_selected(name, &filters, is_exact))
    {
        let passes = run_isolated(*test);
        println!("{} {name}", if passes { "ok    " } else { "FAILED" });
        all_pass &= passes;
    }

    if all_pass {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn run_isolated(test: fn()) -> bool {
    in_child(|| {
        unshare(CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).unwrap();
        // This child is PID 1 of its namespace, so all other processes exit with it.
        in_child(|| {
            isolate();
            test();
            true
        })
    })
}

fn in_child(body: impl FnOnce() -> bool) -> bool {
    match process::fork().unwrap() {
        ForkResult::Parent { child } => matches!(waitpid(child, None), Ok(WaitStatus::Exited(_, 0))),
        ForkResult::Child => {
            prctl::set_pdeathsig(Signal::SIGKILL).unwrap();
            std::process::exit(if body() { 0 } else { 1 })
        }
    }
}

fn mount_filesystem(kind: &str, path: &str, flags: MsFlags) {
    mount(None::<&str>, path, Some(kind), flags, None::<&str>).unwrap();
}

fn isolate() {
    mount_filesystem("", "/", MsFlags::MS_PRIVATE | MsFlags::MS_REC);
    mount_filesystem("proc", "/proc", MsFlags::empty());
    // A private /run hides the names of the host's network namespaces.
    mount_filesystem("tmpfs", "/run", MsFlags::empty());
    fs::create_dir("/run/netns").unwrap();
}
