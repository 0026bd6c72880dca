//! Writing bundles, and installing from them.

use std::fs;

use tar::EntryType;

use super::mock::{Mock, ok};
use super::{Host, archive, list_tree, program};
use crate::manifest::Manifest;
use crate::{Architecture, Component, Sources, write_bundle};

pub(super) async fn bundle(version: &str) -> Vec<u8> {
    let mirror = Mock::mirror(version).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("bundle.tar.gz");

    write_bundle(&path, Architecture::host().unwrap(), Some(&mirror.url))
        .await
        .unwrap();
    assert_eq!(list_tree(directory.path()), [path.clone()].into());
    fs::read(path).unwrap()
}

fn empty_bundle(architecture: Architecture) -> Vec<u8> {
    let manifest = serde_json::to_vec(&Manifest::new(architecture)).unwrap();
    archive(&[("manifest.json", EntryType::Regular, &manifest[..])])
}

#[tokio::test]
async fn a_bundle_has_precedence_and_replaces_only_other_files() {
    let host = Host::new();
    let path = host.path("bundle.tar.gz");
    let sources = Mock::start().await.sources().with_bundle(path.clone());
    let first = bundle("1.0.0").await;
    assert_eq!(first, bundle("1.0.0").await);

    fs::write(&path, first).unwrap();
    let set = host.install(&sources, &[Component::Kubelet]).await.unwrap();
    assert_eq!(list_tree(set.path()).len(), 2);
    assert_eq!(set.version(Component::Kubelet), Some("1.0.0"));
    assert_eq!(host.expect_keep(&sources, &[Component::Kubelet]).await, None);

    fs::write(&path, bundle("2.0.0").await).unwrap();
    let upgraded = host.install(&sources, &Component::ALL).await.unwrap();
    assert_eq!(upgraded.version(Component::Kubelet), Some("2.0.0"));
    assert_ne!(
        upgraded.digest(Component::Kubelet),
        set.digest(Component::Kubelet)
    );
}

#[tokio::test]
async fn a_bad_bundle_is_refused() {
    let host = Host::new();
    let path = host.path("bundle.tar.gz");
    let sources = Sources::default().with_bundle(path.clone());
    host.assert_install_fails(&sources, &["cannot use the bundle", "No such file"])
        .await;

    let valid = bundle("1.0.0").await;
    fs::write(&path, &valid).unwrap();
    let manifest = crate::archive::read(&path, "manifest.json").unwrap().unwrap();

    let native = Architecture::host().unwrap();
    let foreign = match native {
        Architecture::Amd64 => Architecture::Arm64,
        Architecture::Arm64 => Architecture::Amd64,
    };

    let other = program("other", "6.6.6");
    let mut altered = vec![("manifest.json", EntryType::Regular, &manifest[..])];
    let names = Component::ALL.into_iter().flat_map(Component::programs);
    altered.extend(names.map(|name| (*name, EntryType::Regular, &other[..])));

    for (content, cause) in [
        (Vec::new(), "bundle"),
        (b"<html>".to_vec(), "not a .tar.gz"),
        (valid[..valid.len() / 2].to_vec(), "truncated"),
        (valid[..valid.len() - 4].to_vec(), "truncated"),
        (archive(&[("svcnet", EntryType::Regular, b"")]), "not a bundle"),
        (
            archive(&[("manifest.json", EntryType::Regular, b"[")]),
            "manifest.json is invalid",
        ),
        (empty_bundle(foreign), "it is for a"),
        (empty_bundle(native), "lacks kubelet"),
        (archive(&altered), "does not match its checksum"),
    ] {
        fs::write(&path, content).unwrap();
        host.assert_install_fails(&sources, &["cannot use the bundle", cause])
            .await;
    }
}

#[tokio::test]
async fn a_failure_keeps_the_previous_bundle() {
    let host = Host::new();
    let path = host.path("bundle.tar.gz");
    let previous = bundle("1.0.0").await;
    fs::write(&path, &previous).unwrap();
    let mirror = Mock::mirror("1.0.0").await;
    mirror.set(&mirror.locate(Component::Runc).url, ok(b"other"));

    let written = write_bundle(&path, Architecture::host().unwrap(), Some(&mirror.url)).await;
    assert!(written.unwrap_err().to_string().contains("published checksum"));
    assert_eq!(fs::read(&path).unwrap(), previous);
    assert_eq!(list_tree(host.root.path()), [path.clone()].into());

    fs::write(&path, "a backup").unwrap();
    let written = write_bundle(&path, Architecture::host().unwrap(), Some(&mirror.url)).await;
    assert!(written.unwrap_err().to_string().contains("is not a bundle"));

    let link = host.path("link");
    std::os::unix::fs::symlink(path, &link).unwrap();
    let written = write_bundle(&link, Architecture::host().unwrap(), Some(&mirror.url)).await;
    assert!(written.unwrap_err().to_string().contains("not a regular file"));
}
