//! The root file system of a container.
//!
//! The calling process moves into a new mount namespace, in which none of the host's mounts remain.

use std::fs::{self, Permissions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mkdirat, mknod};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};
use nix::unistd::{chdir, pivot_root};
use svcnet_netlink::mounts::DetachedMount;

use super::cgroup::Group;
use super::directory::{Directory, PROGRAMS, Record};
use super::etc;

struct Device {
    name: &'static str,
    major: u64,
    minor: u64,
}

/// The character devices of a container, with the kernel's numbers.
const DEVICES: [Device; 6] = [
    Device {
        name: "null",
        major: 1,
        minor: 3,
    },
    Device {
        name: "zero",
        major: 1,
        minor: 5,
    },
    Device {
        name: "full",
        major: 1,
        minor: 7,
    },
    Device {
        name: "random",
        major: 1,
        minor: 8,
    },
    Device {
        name: "urandom",
        major: 1,
        minor: 9,
    },
    Device {
        name: "tty",
        major: 5,
        minor: 0,
    },
];
const DEVICE_LINKS: [(&str, &str); 5] = [
    ("ptmx", "pts/ptmx"),
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
];
/// The paths in /proc that container engines mask, because they expose the host.
const PROC_MASKED: [&str; 10] = [
    "acpi",
    "asound",
    "interrupts",
    "kcore",
    "keys",
    "latency_stats",
    "sched_debug",
    "scsi",
    "timer_list",
    "timer_stats",
];
const PROC_READ_ONLY: [&str; 5] = ["bus", "fs", "irq", "sys", "sysrq-trigger"];
/// The parts of /sys that a container sees: its network interfaces and the CPU count.
const SYS_VISIBLE: [&str; 3] = ["class/net", "devices/virtual/net", "devices/system/cpu"];
/// The configuration of locally installed programs, below /usr. It is hidden, because it may contain
/// passwords.
const LOCAL_CONFIG: &str = "local/etc";
/// Directories that every program expects, with their modes.
const DIRECTORIES: [(&str, u32); 18] = [
    ("dev", 0o755),
    ("etc", 0o755),
    ("home", 0o755),
    ("mnt", 0o755),
    ("opt", 0o755),
    ("proc", 0o555),
    ("root", 0o700),
    ("run", 0o755),
    ("run/lock", 0o1777),
    ("srv", 0o755),
    ("sys", 0o555),
    ("tmp", 0o1777),
    ("var", 0o755),
    ("var/cache", 0o755),
    ("var/lib", 0o755),
    ("var/log", 0o755),
    ("var/spool", 0o755),
    ("var/tmp", 0o1777),
];

const LINKS: [(&str, &str); 3] = [
    ("etc/mtab", "/proc/mounts"),
    ("var/lock", "/run/lock"),
    ("var/run", "/run"),
];

/// Moves the calling process into a root of its own.
pub(super) fn enter(directory: &Directory, record: &Record) -> anyhow::Result<()> {
    let spec = &record.spec;
    // Clone the mounts while this process still sees the host's: a source may be a descriptor of the agent.
    let mut volumes = Vec::new();
    for volume in &spec.mounts {
        let cloned = DetachedMount::of(&volume.from, volume.read_only)
            .with_context(|| format!("mount {} at {}", volume.from.display(), volume.to.display()))?;
        volumes.push(cloned);
    }

    unshare(CloneFlags::CLONE_NEWNS).context("create a mount namespace")?;
    attach(
        None,
        Path::new("/"),
        "",
        MsFlags::MS_PRIVATE | MsFlags::MS_REC,
        "",
    )
    .context("leave the host's mounts")?;

    let root = directory.root();
    fs::create_dir_all(&root)?;
    let programs = match &spec.root {
        Some(image) => {
            mount_image(directory, image)?;
            Vec::new()
        }
        None => {
            DetachedMount::of(&root, false)
                .and_then(|bind_mount| bind_mount.attach(open(&root)?))
                .context("mount its root")?;
            create_directories(&root)?;
            etc::write(&root.join("etc"), spec).context("write its /etc")?;
            mount_programs(directory, &root)?
        }
    };

    mount_dev(&root.join("dev")).context("mount its /dev")?;
    mount_proc(&root.join("proc")).context("mount its /proc")?;
    mount_sys(&root.join("sys"), &directory.writes(), record.cgroup.groups()).context("mount its /sys")?;

    let opened = open(&root)?;
    for (volume, mount) in volumes.into_iter().zip(&spec.mounts) {
        mount_point(&opened, &mount.to, mount.from.is_dir())
            .and_then(|target| Ok(volume.attach(target)?))
            .with_context(|| format!("mount {} at {}", mount.from.display(), mount.to.display()))?;
    }

    mount_point(&opened, &spec.working_dir, true)
        .with_context(|| format!("create the working directory {}", spec.working_dir.display()))?;
    if spec.read_only_root {
        for path in programs.iter().chain([&root]) {
            let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
            attach(None, path, "", flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "")
                .context("make its root read-only")?;
        }
    }

    drop(opened);
    switch_root(&root).context("pivot_root")
}

fn switch_root(root: &Path) -> nix::Result<()> {
    chdir(root)?;
    // This stacks the old root on top of the new one, from where it is unmounted.
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")
}

fn attach(source: Option<&Path>, to: &Path, kind: &str, flags: MsFlags, options: &str) -> nix::Result<()> {
    mount(source, to, Some(kind), flags, Some(options))
}

fn create_directories(root: &Path) -> anyhow::Result<()> {
    for (name, mode) in DIRECTORIES {
        let path = root.join(name);
        // The image may already contain it.
        if !path.exists() {
            fs::create_dir(&path).with_context(|| format!("create its /{name}"))?;
        }
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
    }

    for (link, target) in LINKS {
        if fs::symlink_metadata(root.join(link)).is_err() {
            symlink(target, root.join(link)).with_context(|| format!("create its /{link}"))?;
        }
    }

    Ok(())
}

/// Creates the directory for the container's writes, and enters the container's directory: overlay options
/// cannot escape the separators that a path may contain.
fn prepare_overlays(directory: &Directory) -> anyhow::Result<()> {
    let writes = directory.writes();
    fs::create_dir_all(&writes)?;
    if statfs(&writes)?.filesystem_type() == OVERLAYFS_SUPER_MAGIC {
        // Inside a container: an overlay cannot be the upper layer of another one.
        attach(None, &writes, "tmpfs", MsFlags::empty(), "").context("mount tmpfs for the overlay")?;
    }

    Ok(chdir(directory.path())?)
}

/// Mounts an overlay of the directories in `lower`. Writes go to `writes/NAME`.
fn mount_overlay(name: &str, lower: &str, to: &Path) -> anyhow::Result<()> {
    let upper = format!("writes/{name}/upper");
    let work = format!("writes/{name}/work");
    for path in [to, Path::new(&upper), Path::new(&work)] {
        fs::create_dir_all(path)?;
    }

    // With `volatile`, nothing is synced on unmount.
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work},volatile");
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    attach(Some(Path::new("svcnet")), to, "overlay", flags, &options)
        .with_context(|| format!("mount its {name} (does this kernel have overlayfs?)"))
}

/// Makes a real image the root.
fn mount_image(directory: &Directory, image: &Path) -> anyhow::Result<()> {
    prepare_overlays(directory)?;
    fs::create_dir_all("image")?;
    symlink(image, "image/root")?;

    let root = directory.root();
    mount_overlay("root", "image/root", &root)?;
    for name in ["dev", "proc", "sys"] {
        // A symbolic link in the image could redirect the next mounts to the host's files.
        let path = root.join(name);
        if !fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
            svcnet_files::remove(&path)?;
            fs::create_dir(&path).with_context(|| format!("create its /{name}"))?;
        }
    }

    Ok(())
}

/// Mounts the host's programs, overlaid with the image's files. The container's writes are copy-on-write.
fn mount_programs(directory: &Directory, root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    prepare_overlays(directory)?;

    let mut mounted = Vec::new();
    for name in PROGRAMS {
        let host = Path::new("/").join(name);
        if let Ok(target) = fs::read_link(&host) {
            symlink(target, root.join(name))?;
            continue;
        }
        if !host.is_dir() {
            continue;
        }

        let to = root.join(name);
        fs::create_dir_all(directory.image(name))?;
        mount_overlay(name, &format!("image/{name}:/{name}"), &to)?;
        if to.join(LOCAL_CONFIG).is_dir() {
            let private_config = directory.image(name).join(LOCAL_CONFIG);
            fs::create_dir_all(&private_config)?;
            DetachedMount::of(&private_config, false)
                .and_then(|private_config| private_config.attach(open(&to.join(LOCAL_CONFIG))?))?;
        }
        mounted.push(to);
    }

    Ok(mounted)
}

fn mount_dev(dev: &Path) -> anyhow::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    attach(None, dev, "tmpfs", flags, "mode=755,size=65536k")?;

    for Device { name, major, minor } in DEVICES {
        let mode = Mode::from_bits_truncate(0o666);
        mknod(&dev.join(name), SFlag::S_IFCHR, mode, makedev(major, minor))
            .with_context(|| format!("create /dev/{name}"))?;
        fs::set_permissions(dev.join(name), Permissions::from_mode(0o666))?;
    }
    for (link, target) in DEVICE_LINKS {
        symlink(target, dev.join(link))?;
    }

    for (name, fs_type, options) in [
        // GID 5 is the group `tty`.
        ("pts", "devpts", "newinstance,ptmxmode=0666,mode=0620,gid=5"),
        ("shm", "tmpfs", "mode=1777,size=65536k"),
    ] {
        fs::create_dir(dev.join(name))?;
        attach(None, &dev.join(name), fs_type, flags, options)
            .with_context(|| format!("mount /dev/{name}"))?;
    }

    Ok(())
}

/// Mounts /proc. Must run in the container's PID namespace.
fn mount_proc(proc: &Path) -> anyhow::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    attach(None, proc, "proc", flags, "")?;

    for name in PROC_MASKED {
        let path = proc.join(name);
        let Ok(metadata) = fs::metadata(&path) else {
            continue;
        };
        let masked = if metadata.is_dir() {
            attach(None, &path, "tmpfs", flags | MsFlags::MS_RDONLY, "size=0")
        } else {
            attach(Some(Path::new("/dev/null")), &path, "", MsFlags::MS_BIND, "")
        };
        masked.with_context(|| format!("hide /proc/{name}"))?;
    }

    for name in PROC_READ_ONLY {
        let path = proc.join(name);
        if path.exists() {
            DetachedMount::of(&path, true)
                .and_then(|copy| copy.attach(open(&path)?))
                .with_context(|| format!("make /proc/{name} read-only"))?;
        }
    }

    Ok(())
}

/// Mounts /sys. Must run in the pod's network namespace, whose interfaces it shows.
fn mount_sys(sys: &Path, staging: &Path, limits: &[Group]) -> anyhow::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    attach(None, sys, "tmpfs", flags, "mode=755,size=64k")?;
    attach(None, staging, "sysfs", flags, "")?;

    let visible = SYS_VISIBLE.map(|name| (staging.join(name), sys.join(name)));
    // Programs read their memory limit from /sys/fs/cgroup.
    let limits = limits
        .iter()
        .map(|group| (group.path.clone(), sys.join("fs/cgroup").join(&group.name)));
    for (from, to) in visible.into_iter().chain(limits) {
        if from.exists() {
            fs::create_dir_all(&to)?;
            DetachedMount::of(&from, true).and_then(|copy| copy.attach(open(&to)?))?;
        }
    }

    umount2(staging, MntFlags::MNT_DETACH)?;

    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    attach(None, sys, "", read_only | flags, "")?;
    Ok(())
}

/// Opens a mount point, without access to its content.
pub(super) fn open(path: &Path) -> nix::Result<OwnedFd> {
    nix::fcntl::open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())
}

/// Opens a path in the container, and creates its missing components. Symbolic links, which an earlier
/// container may have left in a volume, cannot escape the root.
fn mount_point(root: &OwnedFd, path: &Path, is_directory: bool) -> anyhow::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let names: Vec<Component<'_>> = path
        .components()
        .filter(|component| *component != Component::RootDir)
        .collect();

    let mut opened = root.try_clone()?;
    let mut walked = PathBuf::from("/");
    for (index, name) in names.iter().enumerate() {
        walked.push(name);
        opened = match openat2(root, &walked, how) {
            Err(Errno::ENOENT) => {
                let name = name.as_os_str();
                if is_directory || index + 1 < names.len() {
                    mkdirat(&opened, name, Mode::from_bits_truncate(0o755))?;
                } else {
                    let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                    let file = nix::fcntl::openat(&opened, name, flags, Mode::from_bits_truncate(0o644))?;
                    drop(file);
                }
                openat2(root, &walked, how)?
            }
            other => other?,
        };
    }

    Ok(opened)
}
