//! Creates the files of one tree, in a private directory. It never opens an entry that exists already.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::{self as at, AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};

use super::{Entry, Event, Kind};

pub(crate) struct Unpacker {
    directory: File,
    /// The name of the tree's root.
    name: OsString,
    open: Vec<Level>,
    /// The path of the innermost open entry, relative to `directory`.
    path: PathBuf,
    /// The paths of the files that hard links refer to.
    linked: Vec<PathBuf>,
    /// The number of extended attributes that the file system did not accept.
    pub(crate) lost_attributes: usize,
}

struct Level {
    entry: Entry,
    /// `None` for a hard link, and an `O_PATH` descriptor for a symbolic link.
    file: Option<File>,
}

impl Unpacker {
    /// Creates an unpacker whose tree will be at `path`.
    pub(crate) fn new(path: &Path) -> anyhow::Result<Self> {
        let directory = path.parent().unwrap_or(path);
        Ok(Self {
            directory: File::open(directory).with_context(|| format!("open {}", directory.display()))?,
            name: path.file_name().unwrap_or_default().to_os_string(),
            open: Vec::new(),
            path: PathBuf::new(),
            linked: Vec::new(),
            lost_attributes: 0,
        })
    }

    pub(crate) fn handle(&mut self, event: &Event<'_>) -> anyhow::Result<()> {
        let result = match event {
            Event::Open(entry) => self.create(entry),
            Event::Data { offset, bytes } => self.innermost().write_all_at(bytes, *offset),
            Event::Attribute { name, value } => {
                let name = OsStr::from_bytes(name);
                if at::fsetxattr(self.innermost(), name, value, XattrFlags::empty()).is_err() {
                    self.lost_attributes += 1;
                }
                Ok(())
            }
            Event::Close => self.close(),
        };
        result.with_context(|| format!("write {:?}", self.path))
    }

    fn innermost(&self) -> &File {
        self.open
            .last()
            .and_then(|level| level.file.as_ref())
            .unwrap_or(&self.directory)
    }

    fn create(&mut self, entry: &Entry) -> io::Result<()> {
        let name = if self.open.is_empty() {
            self.name.clone()
        } else {
            entry.name().to_os_string()
        };
        self.path.push(&name);

        let file = self.create_in(self.innermost(), &name, &entry.kind)?;
        // Changing the owner later would clear file capabilities.
        match (&file, &entry.kind) {
            (Some(link), Kind::Symlink(_)) => set_owner_of_link(link, entry)?,
            (Some(file), _) => fchown(file, Some(entry.uid), Some(entry.gid))?,
            (None, _) => {}
        }

        if matches!(entry.kind, Kind::File { is_linked: true, .. }) {
            self.linked.push(self.path.clone());
        }

        self.open.push(Level {
            entry: entry.clone(),
            file,
        });
        Ok(())
    }

    fn create_in(&self, parent: &File, name: &OsStr, kind: &Kind) -> io::Result<Option<File>> {
        let flags = match kind {
            Kind::Directory => {
                at::mkdirat(parent, name, Mode::RWXU)?;
                OFlags::RDONLY | OFlags::DIRECTORY
            }
            Kind::File { .. } => OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL,
            Kind::Symlink(target) => {
                at::symlinkat(OsStr::from_bytes(target), parent, name)?;
                OFlags::PATH
            }
            Kind::Fifo => {
                at::mknodat(parent, name, FileType::Fifo, Mode::RWXU, 0)?;
                OFlags::RDONLY | OFlags::NONBLOCK
            }
            Kind::HardLink(number) => {
                let first = self.linked.get(*number).ok_or(io::ErrorKind::InvalidData)?;
                at::linkat(&self.directory, first, parent, name, AtFlags::empty())?;
                return Ok(None);
            }
        };

        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(at::openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?);
        if let Kind::File { size, .. } = kind {
            file.set_len(*size)?;
        }
        Ok(Some(file))
    }

    /// Sets the mode and the time last, because writing changes both.
    fn close(&mut self) -> io::Result<()> {
        if let Some(Level {
            entry,
            file: Some(file),
        }) = self.open.pop()
        {
            let (seconds, nanoseconds) = entry.modified;
            let time = Timespec {
                tv_sec: seconds,
                tv_nsec: nanoseconds.into(),
            };
            let times = Timestamps {
                last_access: time,
                last_modification: time,
            };

            if matches!(entry.kind, Kind::Symlink(_)) {
                at::utimensat(self.innermost(), entry.name(), &times, AtFlags::SYMLINK_NOFOLLOW)?;
            } else {
                file.set_permissions(Permissions::from_mode(entry.mode & 0o7777))?;
                at::futimens(&file, &times)?;
            }
        }

        self.path.pop();
        Ok(())
    }
}

fn set_owner_of_link(link: &File, entry: &Entry) -> io::Result<()> {
    let uid = at::Uid::from_raw_unchecked(entry.uid);
    let gid = at::Gid::from_raw_unchecked(entry.gid);
    Ok(at::chownat(link, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?)
}
