//! Bundles: `.tar.gz` files without directories, which contain `manifest.json`, `NOTICE` and the programs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{Context as _, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::archive;
use crate::checksum::Fingerprint;
use crate::component::{Architecture, Component};
use crate::manifest::{self, Manifest};
use crate::sink::EXECUTABLE;

/// The name of a bundle among the release files.
pub(crate) fn file_name(architecture: Architecture) -> String {
    format!("svcnet-runtime-{architecture}.tar.gz")
}

/// Image archives have a `manifest.json` too, so its content is checked.
pub(crate) fn is_bundle(path: &Path) -> bool {
    let content = archive::read(path, manifest::FILE_NAME).ok().flatten();
    content.is_some_and(|content| serde_json::from_slice::<Manifest>(&content).is_ok())
}

pub(crate) fn read_manifest(path: &Path, architecture: Architecture) -> anyhow::Result<Manifest> {
    let content = archive::read(path, manifest::FILE_NAME)?
        .context("it has no manifest.json, so it is not a bundle; `svcnet bundle` creates one")?;
    let manifest: Manifest = serde_json::from_slice(&content)
        .context("its manifest.json is invalid (`svcnet bundle` creates a new bundle)")?;

    ensure!(
        manifest.architecture == architecture,
        "it is for {}, not {architecture}; use {}",
        manifest.architecture,
        file_name(architecture)
    );
    Ok(manifest)
}

/// Copies these programs to a directory, and verifies them.
pub(crate) fn extract(
    path: &Path,
    programs: &BTreeMap<String, Fingerprint>,
    directory: &Path,
) -> anyhow::Result<()> {
    let names: Vec<&str> = programs.keys().map(String::as_str).collect();
    for (name, found) in archive::extract(path, "", &names, directory)? {
        ensure!(
            programs.get(&name) == Some(&found),
            "{name} does not match its checksum in the manifest; obtain the bundle again"
        );
    }
    Ok(())
}

/// Writes a bundle of the programs in a directory. The same programs give the same bytes.
pub(crate) fn write(path: &Path, manifest: &Manifest, notice: &str, directory: &Path) -> io::Result<()> {
    let output = File::create(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::fast()));

    // The manifest comes first, so that readers find it without decompressing the programs.
    let json = serde_json::to_string_pretty(manifest)?;
    for (name, text) in [(manifest::FILE_NAME, json.as_str()), ("NOTICE", notice)] {
        let size = text.len() as u64;
        append(
            &mut archive,
            name,
            svcnet_files::READABLE,
            size,
            &mut text.as_bytes(),
        )?;
    }

    for release in Component::KNOWN
        .iter()
        .filter_map(|component| manifest.get(*component))
    {
        for (name, program) in &release.programs {
            let mut file = File::open(directory.join(name))?;
            append(&mut archive, name, EXECUTABLE, program.size, &mut file)?;
        }
    }

    archive.into_inner()?.finish()?.sync_all()
}

fn append(
    archive: &mut tar::Builder<GzEncoder<File>>,
    name: &str,
    mode: u32,
    size: u64,
    content: &mut dyn Read,
) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    archive.append_data(&mut header, name, content)
}
