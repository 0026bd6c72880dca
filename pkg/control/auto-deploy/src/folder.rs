//! Lists and reads the files of the manifests folder. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::manifest::{Checksum, Manifest};
use crate::watcher::Watcher;

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const SKIP_SUFFIX: &str = ".skip";
/// The largest bundles of CustomResourceDefinitions have about 10 MiB.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// The state of one file.
#[derive(Debug)]
pub(crate) enum Content {
    Unchanged,
    /// A process has the file open for writing, or has changed it during the scan.
    BeingWritten,
    Unreadable(io::Error),
    Invalid {
        checksum: Checksum,
        text: String,
        reason: String,
    },
    Changed(Checksum, Manifest),
}

#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// By path relative to the folder. Includes subfolders that cannot be read.
    pub(crate) files: BTreeMap<String, Content>,
    /// Whether inotify would miss some changes, such as changes to the target of a symbolic link.
    pub(crate) needs_polling: bool,
    /// Whether the folder itself is missing, as it is while its disk is not mounted.
    pub(crate) is_missing: bool,
}

impl Scan {
    /// Whether a file is certainly absent: neither it nor an unreadable folder above it is listed.
    pub(crate) fn is_absent(&self, name: &str) -> bool {
        !self.is_missing
            && !self
                .files
                .keys()
                .any(|listed| Path::new(name).starts_with(listed))
    }
}

/// Reads the folder, and watches it for the next change. Only files that differ from `known` are parsed.
pub(crate) fn scan(root: &Path, known: &BTreeMap<String, Checksum>, watcher: &Watcher) -> Scan {
    let mut listing = Listing {
        root,
        watcher,
        ancestors: Vec::new(),
        files: Vec::new(),
        scan: Scan::default(),
    };
    listing.add_root();
    let mut scan = listing.scan;

    let mut changed = Vec::new();
    for ListedFile { name, path } in listing.files {
        match read(&path).map(|bytes| Checksum::of(&bytes)) {
            Ok(checksum) if known.get(&name) == Some(&checksum) => {
                scan.files.insert(name, Content::Unchanged);
            }
            Ok(checksum) => changed.push(ChangedFile { name, path, checksum }),
            Err(error) => {
                scan.files.insert(name, Content::Unreadable(error));
            }
        }
    }

    // A file is complete if it has the same content before and after a moment without writers.
    let open = open_for_writing(changed.iter().map(|file| file.path.as_path()));
    for ChangedFile { name, path, checksum } in changed {
        let content = match read(&path) {
            Ok(bytes) if open.contains(&path) || Checksum::of(&bytes) != checksum => Content::BeingWritten,
            Ok(bytes) => match Manifest::parse(&name, &bytes) {
                Ok(manifest) => Content::Changed(checksum, manifest),
                Err(error) => Content::Invalid {
                    checksum,
                    text: svcnet_text::read_lossy(&path).unwrap_or_default(),
                    reason: error.to_string(),
                },
            },
            Err(error) => Content::Unreadable(error),
        };
        scan.files.insert(name, content);
    }

    scan
}

/// A file whose checksum differs from the known one.
struct ChangedFile {
    name: String,
    path: PathBuf,
    checksum: Checksum,
}

struct ListedFile {
    /// The path relative to the folder.
    name: String,
    path: PathBuf,
}

#[derive(PartialEq, Eq)]
struct FolderId {
    device: u64,
    inode: u64,
}

struct Listing<'a> {
    root: &'a Path,
    watcher: &'a Watcher,
    /// The folders being listed. A symbolic link may point to one of them.
    ancestors: Vec<FolderId>,
    files: Vec<ListedFile>,
    scan: Scan,
}

impl Listing<'_> {
    fn add_root(&mut self) {
        // The parent reports the creation of a missing folder.
        if !self.root.exists() {
            self.scan.is_missing = true;
            let parent = self.root.parent().unwrap_or(self.root);
            self.scan.needs_polling = !self.watcher.add(parent);
        }
        self.scan.needs_polling |= self.root.is_symlink();
        self.add_folder(self.root);
    }

    fn add_folder(&mut self, folder: &Path) {
        if let Err(error) = self.list(folder)
            && error.kind() != io::ErrorKind::NotFound
        {
            let name = self.name(folder);
            self.scan.files.insert(name, Content::Unreadable(error));
        }
    }

    fn list(&mut self, folder: &Path) -> io::Result<()> {
        let metadata = fs::metadata(folder)?;
        let id = FolderId {
            device: metadata.dev(),
            inode: metadata.ino(),
        };
        if self.ancestors.contains(&id) {
            return Ok(());
        }

        // Watch first, so that no change after the listing is missed.
        self.scan.needs_polling |= !self.watcher.add(folder);
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(folder)? {
            names.insert(entry?.file_name());
        }

        self.ancestors.push(id);
        for name in &names {
            let mut skip = name.clone();
            skip.push(SKIP_SUFFIX);
            if name.as_encoded_bytes().starts_with(b".") || names.contains(&skip) {
                continue;
            }

            let path = folder.join(name);
            self.scan.needs_polling |= path.is_symlink();
            if path.is_dir() {
                self.add_folder(&path);
            } else if is_manifest(&path) {
                let name = self.name(&path);
                self.files.push(ListedFile { name, path });
            }
        }
        self.ancestors.pop();
        Ok(())
    }

    fn name(&self, path: &Path) -> String {
        let relative = path.strip_prefix(self.root).unwrap_or(path);
        relative.to_string_lossy().into_owned()
    }
}

fn is_manifest(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    EXTENSIONS
        .iter()
        .any(|known| extension.eq_ignore_ascii_case(known))
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }

    let mut bytes = Vec::new();
    File::open(path)?
        .take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let limit = FILE_BYTES_MAX >> 20;
        return Err(io::Error::other(format!("larger than the limit of {limit} MiB")));
    }
    Ok(bytes)
}

/// Returns the paths that some process has open for writing. inotify would not report a writer that started
/// before the server.
fn open_for_writing<'a>(paths: impl Iterator<Item = &'a Path>) -> BTreeSet<PathBuf> {
    let mut by_target: BTreeMap<PathBuf, Vec<PathBuf>> = BTreeMap::new();
    for path in paths {
        if let Ok(target) = fs::canonicalize(path) {
            by_target.entry(target).or_default().push(path.to_path_buf());
        }
    }

    let mut open = BTreeSet::new();
    if by_target.is_empty() {
        return open;
    }

    for process in readable_entries(Path::new("/proc")) {
        for descriptor in readable_entries(&process.path().join("fd")) {
            let target = fs::read_link(descriptor.path()).unwrap_or_default();
            if let Some(paths) = by_target.get(&target)
                && is_writable(&process.path().join("fdinfo").join(descriptor.file_name()))
            {
                open.extend(paths.iter().cloned());
            }
        }
    }

    open
}

/// Lists a directory, ignoring errors: a process may exit at any time.
fn readable_entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

fn is_writable(fdinfo: &Path) -> bool {
    let text = fs::read_to_string(fdinfo).unwrap_or_default();
    let flags = text
        .lines()
        .find_map(|line| line.strip_prefix("flags:"))
        .and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok())
        .unwrap_or(0);
    OFlags::from_bits_retain(flags).intersects(OFlags::WRONLY | OFlags::RDWR)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::symlink;
    use std::time::Duration;

    use super::*;

    const OBJECT: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}\n";

    #[tokio::test]
    async fn manifests_are_found_in_subfolders_and_behind_links() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("manifests");
        for file in [
            "a.yaml",
            "b.YML",
            "sub/c.json",
            "sub/d.yaml",
            "sub/d.yaml.skip",
            ".e.yaml",
            ".git/f.yaml",
            "g.yaml~",
            "../outside/h.yaml",
        ] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), OBJECT).unwrap();
        }

        let watcher = Watcher::new();
        assert!(!scan(&root, &BTreeMap::new(), &watcher).needs_polling);

        symlink("../outside", root.join("linked")).unwrap();
        symlink("..", root.join("sub/loop")).unwrap();
        symlink("nowhere", root.join("z.yaml")).unwrap();
        let known = [("a.yaml".to_string(), Checksum::of(OBJECT.as_bytes()))].into();

        let found = scan(&root, &known, &watcher);
        assert_eq!(
            Vec::from_iter(found.files.keys()),
            ["a.yaml", "b.YML", "linked/h.yaml", "sub/c.json", "z.yaml"]
        );
        assert!(matches!(found.files["a.yaml"], Content::Unchanged));
        assert!(matches!(found.files["b.YML"], Content::Changed(..)));
        assert!(matches!(found.files["z.yaml"], Content::Unreadable(_)));
        assert!(found.needs_polling);
    }

    #[tokio::test]
    async fn a_file_is_not_parsed_until_its_writer_closes_it() {
        let dir = tempfile::tempdir().unwrap();
        let watcher = Watcher::new();
        let mut file = File::create(dir.path().join("a.yaml")).unwrap();
        file.write_all(OBJECT.as_bytes()).unwrap();

        let found = scan(dir.path(), &BTreeMap::new(), &watcher);
        assert!(matches!(found.files["a.yaml"], Content::BeingWritten));

        drop(file);
        let notified = tokio::time::timeout(Duration::from_secs(60), watcher.changed());
        notified.await.unwrap();
        let found = scan(dir.path(), &BTreeMap::new(), &watcher);
        assert!(matches!(found.files["a.yaml"], Content::Changed(..)));
    }
}
