//! Writes trees of files to a backup.
//!
//! Pods may change a volume meanwhile, and may replace any entry with a link to a file of the host. So each
//! entry is opened relative to its directory, without following links, and is then used only by its
//! descriptor.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{self as at, CWD, Dir, Mode, OFlags, SeekFrom};
use rustix::io::Errno;

use super::{DEPTH_MAX, Entry, Kind, Tag, Writer};

const CHUNK_BYTES: usize = 256 << 10;
/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX` of Linux.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// This attribute is not saved, because the SELinux policy of the target host assigns it.
const SELINUX_LABEL: &[u8] = b"security.selinux";
/// A hard link is created from a path, which must be shorter than `PATH_MAX`.
const LINKED_PATH_BYTES_MAX: usize = 4000;
/// The maximum number of files that each kind of warning lists.
const LISTED_FILES_MAX: usize = 5;

/// How symbolic links in a tree are saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Links {
    /// Saves the files that they point to, which another host lacks. Only safe for trees that root controls.
    Follow,
    Keep,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct FileId {
    device: u64,
    inode: u64,
}

pub(crate) struct Packer {
    writer: Writer,
    /// The backup itself, which may be in one of the trees.
    output: FileId,
    links: Links,
    ancestors: Vec<FileId>,
    /// The index of each file of this tree that has several hard links.
    linked: HashMap<FileId, usize>,
    buffer: Vec<u8>,
    omitted: FileSample,
    changed: FileSample,
}

/// Counts files, and keeps the first few.
#[derive(Default)]
struct FileSample {
    count: usize,
    first: Vec<String>,
}

impl FileSample {
    fn add(&mut self, path: &Path, suffix: &str) {
        self.count += 1;
        if self.first.len() < LISTED_FILES_MAX {
            // Escape the name: tenants choose it, and must not send control sequences to the terminal.
            self.first.push(format!("{path:?}{suffix}"));
        }
    }

    fn describe(&self, what: &str) -> String {
        format!("{what} ({}): {}", self.count, self.first.join(", "))
    }
}

impl Packer {
    pub(crate) fn new(writer: Writer, output: &Metadata) -> Self {
        Self {
            writer,
            output: file_id(output),
            links: Links::Keep,
            ancestors: Vec::new(),
            linked: HashMap::new(),
            buffer: vec![0; CHUNK_BYTES],
            omitted: FileSample::default(),
            changed: FileSample::default(),
        }
    }

    /// Writes a file or directory as one tree.
    pub(crate) fn write_tree(&mut self, path: &Path, links: Links) -> anyhow::Result<()> {
        self.links = links;
        self.linked.clear();
        let handle = at::openat(CWD, path, self.open_flags(), Mode::empty())
            .map(File::from)
            .with_context(|| format!("open {path:?}"))?;
        let metadata = handle.metadata()?;

        if metadata.is_dir() {
            self.write_directory(&handle, &metadata, path)
        } else {
            anyhow::ensure!(metadata.is_file(), "{path:?} is not a file or directory");
            self.write_file(&handle, &metadata, path)
        }
    }

    /// Writes a tree that consists of one private file.
    pub(crate) fn write_bytes(&mut self, name: &str, content: &[u8]) -> anyhow::Result<()> {
        let entry = Entry {
            name: name.into(),
            kind: Kind::File {
                size: content.len() as u64,
                is_linked: false,
            },
            mode: svcnet_files::PRIVATE,
            uid: 0,
            gid: 0,
            modified: (jiff::Timestamp::now().as_second(), 0),
        };

        let payload = serde_json::to_vec(&entry)?;
        self.writer.frame(Tag::Open, &[&payload])?;
        for (index, chunk) in content.chunks(CHUNK_BYTES).enumerate() {
            let offset = (index * CHUNK_BYTES) as u64;
            self.writer.frame(Tag::Data, &[&offset.to_be_bytes(), chunk])?;
        }

        self.writer.frame(Tag::Close, &[])
    }

    /// Completes the file. Returns its size, and warnings.
    pub(crate) fn finish(self) -> anyhow::Result<(u64, Vec<String>)> {
        let mut warnings = Vec::new();
        if self.omitted.count > 0 {
            warnings.push(self.omitted.describe("files that are not in the backup"));
        }
        if self.changed.count > 0 {
            warnings.push(
                self.changed
                    .describe("files that changed while they were read, and may be inconsistent"),
            );
        }

        Ok((self.writer.finish()?, warnings))
    }

    /// The flags for opening an entry. With `O_PATH`, opening a device or FIFO has no side effects and does
    /// not block.
    fn open_flags(&self) -> OFlags {
        match self.links {
            Links::Follow => OFlags::PATH | OFlags::CLOEXEC,
            Links::Keep => OFlags::PATH | OFlags::CLOEXEC | OFlags::NOFOLLOW,
        }
    }

    fn write_child(&mut self, parent: &File, name: &OsStr, path: &Path) -> anyhow::Result<()> {
        let handle = match at::openat(parent, name, self.open_flags(), Mode::empty()) {
            // The entry was deleted after the directory was listed.
            Err(Errno::NOENT) if self.links == Links::Keep => return Ok(()),
            Err(Errno::NOENT | Errno::LOOP) => {
                self.omitted.add(path, " (broken link)");
                return Ok(());
            }
            opened => File::from(opened.with_context(|| format!("open {path:?}"))?),
        };

        let metadata = handle.metadata()?;
        let file_type = metadata.file_type();

        // A socket is useless without its process.
        if file_type.is_socket()
            || file_id(&metadata) == self.output
            || self.ancestors.contains(&file_id(&metadata))
        {
            Ok(())
        } else if file_type.is_dir() && self.ancestors.len() >= DEPTH_MAX {
            self.omitted.add(path, " (nested too deeply)");
            Ok(())
        } else if file_type.is_dir() {
            self.write_directory(&handle, &metadata, path)
        } else if file_type.is_file() {
            self.write_file(&handle, &metadata, path)
        } else if file_type.is_symlink() {
            let target = at::readlinkat(&handle, "", Vec::new()).with_context(|| format!("read {path:?}"))?;
            self.write_leaf(Kind::Symlink(target.into_bytes()), &metadata, path)
        } else if file_type.is_fifo() {
            self.write_leaf(Kind::Fifo, &metadata, path)
        } else {
            // A device number may refer to a different device on another host.
            self.omitted.add(path, " (device)");
            Ok(())
        }
    }

    fn write_directory(&mut self, handle: &File, metadata: &Metadata, path: &Path) -> anyhow::Result<()> {
        let directory = reopen(handle).with_context(|| format!("open {path:?}"))?;
        let names = entry_names(&directory).with_context(|| format!("list {path:?}"))?;
        self.write_open_frame(Kind::Directory, metadata, path)?;

        self.ancestors.push(file_id(metadata));
        for name in &names {
            let name = OsStr::from_bytes(name);
            self.write_child(handle, name, &path.join(name))?;
        }
        self.ancestors.pop();

        self.write_attributes(&directory, path)?;
        self.writer.frame(Tag::Close, &[])
    }

    fn write_file(&mut self, handle: &File, metadata: &Metadata, path: &Path) -> anyhow::Result<()> {
        // Check the link count first, because the inode of a deleted file may have been reused.
        let has_hard_links = metadata.nlink() > 1;
        if has_hard_links && let Some(number) = self.linked.get(&file_id(metadata)) {
            return self.write_leaf(Kind::HardLink(*number), metadata, path);
        }
        let is_linked = has_hard_links && path.as_os_str().len() < LINKED_PATH_BYTES_MAX;
        if is_linked {
            self.linked.insert(file_id(metadata), self.linked.len());
        }

        let file = reopen(handle).with_context(|| format!("open {path:?}"))?;
        let size = metadata.len();
        self.write_open_frame(Kind::File { size, is_linked }, metadata, path)?;

        let mut offset = 0;
        while let Some((start, end)) = next_data(&file, offset, size) {
            offset = self.write_range(&file, start, end, path)?;
            // The file has shrunk.
            if offset < end {
                break;
            }
        }

        let after = file.metadata()?;
        if after.len() != size || after.modified()? != metadata.modified()? {
            self.changed.add(path, "");
        }

        self.write_attributes(&file, path)?;
        self.writer.frame(Tag::Close, &[])
    }

    /// Writes a range of a file. Returns the offset after the last byte that could be read.
    fn write_range(&mut self, file: &File, start: u64, end: u64, path: &Path) -> anyhow::Result<u64> {
        let mut offset = start;
        while offset < end {
            let chunk_length = usize::try_from((end - offset).min(CHUNK_BYTES as u64))?;
            let length = file
                .read_at(&mut self.buffer[..chunk_length], offset)
                .with_context(|| format!("read {path:?}"))?;
            if length == 0 {
                break;
            }
            self.writer
                .frame(Tag::Data, &[&offset.to_be_bytes(), &self.buffer[..length]])?;
            offset += length as u64;
        }

        Ok(offset)
    }

    /// Writes the extended attributes, which include ACLs and file capabilities.
    fn write_attributes(&mut self, file: &File, path: &Path) -> anyhow::Result<()> {
        let (names, value) = self.buffer.split_at_mut(ATTRIBUTE_BYTES_MAX);
        let length = match at::flistxattr(file, &mut *names) {
            Err(Errno::NOTSUP) => 0,
            Err(Errno::TOOBIG) => {
                self.omitted.add(path, " (only its extended attributes)");
                0
            }
            listed => listed.with_context(|| format!("list the attributes of {path:?}"))?,
        };

        for name in names[..length].split(|byte| *byte == 0) {
            if name.is_empty() || name == SELINUX_LABEL {
                continue;
            }
            let length = match at::fgetxattr(file, OsStr::from_bytes(name), &mut *value) {
                Err(Errno::NODATA) => continue,
                read => read.with_context(|| format!("read the attributes of {path:?}"))?,
            };
            self.writer
                .frame(Tag::Attribute, &[name, &[0], &value[..length]])?;
        }

        Ok(())
    }

    fn write_leaf(&mut self, kind: Kind, metadata: &Metadata, path: &Path) -> anyhow::Result<()> {
        self.write_open_frame(kind, metadata, path)?;
        self.writer.frame(Tag::Close, &[])
    }

    fn write_open_frame(&mut self, kind: Kind, metadata: &Metadata, path: &Path) -> anyhow::Result<()> {
        let entry = Entry {
            name: path.file_name().unwrap_or_default().as_bytes().to_vec(),
            kind,
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            modified: (metadata.mtime(), u32::try_from(metadata.mtime_nsec())?),
        };

        let payload = serde_json::to_vec(&entry)?;
        self.writer.frame(Tag::Open, &[&payload])
    }
}

fn file_id(metadata: &Metadata) -> FileId {
    FileId {
        device: metadata.dev(),
        inode: metadata.ino(),
    }
}

/// Opens the file behind an `O_PATH` descriptor for reading.
fn reopen(handle: &File) -> std::io::Result<File> {
    File::open(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

fn entry_names(directory: &File) -> Result<BTreeSet<Vec<u8>>, Errno> {
    let mut names = BTreeSet::new();
    let entries = match Dir::read_from(directory) {
        // The directory was deleted after it was opened.
        Err(Errno::NOENT) => return Ok(names),
        entries => entries?,
    };

    for entry in entries {
        let name = entry?.file_name().to_bytes().to_vec();
        if name != b"." && name != b".." {
            names.insert(name);
        }
    }

    Ok(names)
}

/// The next range with data, between `offset` and `size`.
fn next_data(file: &File, offset: u64, size: u64) -> Option<(u64, u64)> {
    let start = match at::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => return None,
        // Not all file systems report holes.
        found => found.unwrap_or(offset),
    };

    if start >= size {
        return None;
    }

    let end = at::seek(file, SeekFrom::Hole(start)).unwrap_or(size);
    Some((start, end.clamp(start + 1, size)))
}
