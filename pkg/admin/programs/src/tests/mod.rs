//! Tests against a mirror and a server on loopback. The programs are shell scripts.

mod bundles;
mod connections;
mod etcd;
mod interruptions;
mod mirror;
mod mock;
mod servers;

use std::path::{Path, PathBuf};

use crate::{Choice, Component, Directory, Offer, Set, Sources};

/// A host whose directory of programs does not exist yet.
struct Host {
    root: tempfile::TempDir,
    directory: Directory,
}

impl Host {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let directory = Directory::at(root.path().join("opt/svcnet/runtime"));
        Self { root, directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    async fn choose(&self, sources: &Sources, desired: &[Component]) -> anyhow::Result<Choice> {
        sources.choose(desired, self.directory.current()?.as_ref()).await
    }

    async fn offer(&self, sources: &Sources, desired: &[Component]) -> anyhow::Result<Offer> {
        match self.choose(sources, desired).await? {
            Choice::Fetch(offer) => Ok(offer),
            keep => panic!("{keep:?}"),
        }
    }

    async fn install(&self, sources: &Sources, desired: &[Component]) -> anyhow::Result<Set> {
        let id = self.offer(sources, desired).await?.stage(&self.directory).await?;
        self.directory.activate(Some(&id))?;
        self.directory.set(&id)
    }

    /// Returns the warning of a choice that keeps the current set.
    async fn expect_keep(&self, sources: &Sources, desired: &[Component]) -> Option<String> {
        match self.choose(sources, desired).await.unwrap() {
            Choice::Keep { warning } => warning,
            fetch => panic!("{fetch:?}"),
        }
    }

    /// Checks that an installation fails with all these texts, and changes nothing.
    async fn assert_install_fails(&self, sources: &Sources, texts: &[&str]) {
        let before = list_tree(self.root.path());
        let error = format!("{:#}", self.install(sources, &Component::ALL).await.unwrap_err());
        assert!(
            texts.iter().all(|text| error.contains(text)),
            "{texts:?}: {error}"
        );
        assert_eq!(list_tree(self.root.path()), before, "{error}");
    }
}

/// All paths below a directory.
fn list_tree(directory: &Path) -> std::collections::BTreeSet<PathBuf> {
    let mut paths = std::collections::BTreeSet::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            paths.extend(list_tree(&entry.path()));
        }
        paths.insert(entry.path());
    }
    paths
}

fn program(name: &str, version: &str) -> Vec<u8> {
    format!("#!/bin/sh\necho {name} v{version}\n").into_bytes()
}

/// A `.tar.gz` with these entries, whose names are not checked.
fn archive(entries: &[(&str, tar::EntryType, &[u8])]) -> Vec<u8> {
    let compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let mut archive = tar::Builder::new(compressed);
    for (name, kind, content) in entries {
        let mut header = tar::Header::new_ustar();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(*kind);
        header.set_mode(0o4777);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, *content).unwrap();
    }
    archive.into_inner().unwrap().finish().unwrap()
}
