//! Reads untrusted `.tar.gz` files.
//!
//! The names in an archive are only compared, and never used as paths. Links, devices and modes are never
//! created from it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Take};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use flate2::read::MultiGzDecoder;
use tar::{Archive, Entry};

use crate::checksum::Fingerprint;
use crate::sink::{FILE_BYTES_MAX, Sink};

const UNREADABLE: &str = "the file is truncated, damaged or not a .tar.gz archive; obtain it again";
/// The limit of an archive's size after decompression.
const UNPACKED_BYTES_MAX: u64 = 2 << 30;
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;

type Stream = Take<MultiGzDecoder<File>>;

/// Returns the content of a small file in an archive.
pub(crate) fn read(path: &Path, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
    let mut archive = open(path)?;
    for entry in entries(&mut archive)? {
        let mut entry = entry.context(UNREADABLE)?;
        if name_of(&entry)? == name {
            ensure!(entry.size() <= SMALL_FILE_BYTES_MAX, "{name} is too large");
            let mut content = Vec::new();
            entry.read_to_end(&mut content).context(UNREADABLE)?;
            return Ok(Some(content));
        }
    }

    Ok(None)
}

/// Copies the files `PREFIX` + `NAME` of an archive to `directory/NAME`.
pub(crate) fn extract(
    path: &Path,
    prefix: &str,
    names: &[&str],
    directory: &Path,
) -> anyhow::Result<BTreeMap<String, Fingerprint>> {
    let mut archive = open(path)?;
    let mut extracted = BTreeMap::new();
    for entry in entries(&mut archive)? {
        let mut entry = entry.context(UNREADABLE)?;
        let found = name_of(&entry)?;
        let Some(&name) = names.iter().find(|name| found.strip_prefix(prefix) == Some(name)) else {
            continue;
        };

        ensure!(
            entry.header().entry_type().is_file(),
            "{found} in the archive is not a regular file; use the original archive"
        );
        ensure!(
            !extracted.contains_key(name),
            "the archive contains {found} twice; use the original archive"
        );

        let mut sink = Sink::create(&directory.join(name), FILE_BYTES_MAX)?;
        sink.check_size(entry.size()).context(found)?;
        sink.copy(&mut entry, UNREADABLE)?;

        let file = sink.finish()?;
        ensure!(file.size == entry.size(), UNREADABLE);
        extracted.insert(name.to_string(), file);
    }

    // gzip's checksum follows the last entry.
    let mut rest = archive.into_inner();
    io::copy(&mut rest, &mut io::sink()).context(UNREADABLE)?;
    ensure!(rest.limit() > 0, "the archive unpacks to more than 2 GiB");
    if let Some(name) = names.iter().find(|name| !extracted.contains_key(**name)) {
        bail!("the archive lacks {prefix}{name}; use the original archive");
    }

    Ok(extracted)
}

fn open(path: &Path) -> anyhow::Result<Archive<Stream>> {
    let file = File::open(path)?;
    let stream = MultiGzDecoder::new(file);
    Ok(Archive::new(stream.take(UNPACKED_BYTES_MAX)))
}

/// Iterates in raw mode, in which extension headers are ordinary entries. Otherwise each would be read into
/// memory, whatever its size. The expected file names need no extension headers.
fn entries(archive: &mut Archive<Stream>) -> anyhow::Result<tar::Entries<'_, Stream>> {
    Ok(archive.entries().context(UNREADABLE)?.raw(true))
}

fn name_of(entry: &Entry<'_, Stream>) -> anyhow::Result<String> {
    let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
    // GNU tar gives its global extension headers absolute names.
    let is_absolute = name.starts_with('/') && !entry.header().entry_type().is_pax_global_extensions();
    if is_absolute || name.split('/').any(|part| part == "..") {
        bail!("the archive contains the unsafe path {name:?}; use the original archive");
    }
    Ok(name.trim_start_matches("./").to_string())
}
