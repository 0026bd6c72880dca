//! Installations from upstream's release files, and the directory of sets.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use tar::EntryType;

use super::mock::{Mock, Reply, head, ok, redirect};
use super::{Host, archive, list_tree, program};
use crate::Component::{Containerd, Etcd, Kubectl, Kubelet, Runc};
use crate::upstream::Location;
use crate::{Architecture, Component, SetId, Sources, release_urls};

#[test]
fn the_urls_are_those_of_the_projects() {
    let kubernetes = Kubelet.pinned_version();
    let containerd = Containerd.pinned_version();
    let runc = Runc.pinned_version();
    let etcd_version = Etcd.pinned_version();

    let kubernetes = format!("https://dl.k8s.io/release/v{kubernetes}/bin/linux/arm64");
    let containerd = format!(
        "https://github.com/containerd/containerd/releases/download/v{containerd}/\
         containerd-static-{containerd}-linux-arm64.tar.gz"
    );
    let runc = format!("https://github.com/opencontainers/runc/releases/download/v{runc}");
    let etcd = format!("https://github.com/etcd-io/etcd/releases/download/v{etcd_version}");

    let expected = [
        format!("{kubernetes}/kubelet"),
        format!("{kubernetes}/kubelet.sha256"),
        containerd.clone(),
        format!("{containerd}.sha256sum"),
        format!("{runc}/runc.arm64"),
        format!("{runc}/runc.sha256sum"),
        format!("{kubernetes}/kubectl"),
        format!("{kubernetes}/kubectl.sha256"),
        format!("{etcd}/etcd-v{etcd_version}-linux-arm64.tar.gz"),
        format!("{etcd}/SHA256SUMS"),
    ];
    assert_eq!(release_urls(Architecture::Arm64, None).unwrap(), expected);

    let mirrored = release_urls(Architecture::Arm64, Some("http://mirror.test/files/")).unwrap();
    assert_eq!(
        mirrored,
        expected.map(|url| url.replace("https://", "http://mirror.test/files/"))
    );

    for mirror in [
        "mirror.test",
        "ftp://mirror.test",
        "https://me:secret@mirror.test",
        "http://mirror.test?a",
    ] {
        let error = format!(
            "{:#}",
            release_urls(Architecture::Arm64, Some(mirror)).unwrap_err()
        );
        assert!(error.starts_with("--runtime-mirror: "), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn the_docs_name_the_pinned_versions() {
    let page = include_str!("../../../../../docs/node-runtime.md");
    for component in Component::KNOWN {
        assert!(
            page.contains(&format!("| {} |", component.pinned_version())),
            "{component}"
        );
    }
}

#[tokio::test]
async fn a_set_is_staged_activated_extended_and_pruned() {
    let mirror = Mock::mirror("1.2.3").await;
    let url = mirror.locate(Runc).url;
    mirror.set(&url, redirect("/moved"));
    mirror.set("/moved", ok(&program("runc", "1.2.3")));
    let host = Host::new();
    let directory = &host.directory;

    let offer = host.offer(&mirror.sources(), &[Runc, Containerd]).await.unwrap();
    assert!(list_tree(host.root.path()).is_empty());
    assert!(
        offer.to_string().ends_with(&format!(" from {}", mirror.url)),
        "{offer}"
    );

    let first = offer.stage(directory).await.unwrap();
    assert_eq!(&first, offer.id());
    assert_eq!(directory.current().unwrap(), None);

    directory.activate(Some(&first)).unwrap();
    let set = directory.current().unwrap().unwrap();
    assert_eq!(set.components(), [Containerd, Runc]);
    assert_eq!(set.version(Containerd), Some("1.2.3"));
    assert_eq!(list_tree(set.path()).len(), 5);

    let ctr = fs::metadata(directory.program("ctr").unwrap()).unwrap();
    assert_eq!(ctr.mode() & 0o7777, 0o755);
    assert_eq!(fs::metadata(set.path()).unwrap().mode() & 0o7777, 0o755);
    assert_eq!(directory.program("kubelet"), None);

    // Installed components are not downloaded again.
    mirror.set(&url, Reply::Close(head(500, 0)));
    let second = host.install(&mirror.sources(), &Component::ALL).await.unwrap();
    assert_eq!(second.digest(Runc), set.digest(Runc));
    assert_eq!(fs::metadata(second.path().join("ctr")).unwrap().ino(), ctr.ino());

    let interrupted = directory.path().join(".0123456789abcdef.tmp");
    fs::create_dir(&interrupted).unwrap();
    directory.prune(std::slice::from_ref(&first)).unwrap();
    assert!(set.path().exists());
    assert!(!interrupted.exists());

    directory.prune(&[]).unwrap();
    assert!(second.path().exists());
    assert!(!set.path().exists());
    assert!(directory.activate(Some(&first)).is_err());

    directory.activate(None).unwrap();
    directory.prune(&[]).unwrap();
    assert!(list_tree(directory.path()).is_empty());
    assert!(serde_json::from_str::<SetId>("\"../../../../../a\"").is_err());
}

#[tokio::test]
async fn a_set_is_replaced_only_for_other_pinned_versions_or_missing_files() {
    let host = Host::new();
    let first = Mock::mirror("1.0.0").await;
    let set = host.install(&first.sources(), &Component::ALL).await.unwrap();
    let empty = Mock::start().await;
    assert_eq!(host.expect_keep(&empty.sources(), &Component::ALL).await, None);

    fs::remove_file(set.path().join("kubectl")).unwrap();
    host.assert_install_fails(&empty.sources(), &["cannot obtain kubectl", "404"])
        .await;
    let set = host.install(&first.sources(), &Component::ALL).await.unwrap();
    assert!(host.directory.program("kubectl").is_some());

    // An earlier svcnet has pinned another runc.
    let manifest = set.path().join("manifest.json");
    let text = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, text.replace(Runc.pinned_version(), "0.9.0")).unwrap();
    let warning = host.expect_keep(&empty.sources(), &Component::ALL).await.unwrap();
    assert!(warning.contains("cannot obtain runc"), "{warning}");

    let upgraded = host
        .install(&Mock::mirror("2.0.0").await.sources(), &Component::ALL)
        .await
        .unwrap();
    assert_eq!(upgraded.version(Runc), Some("2.0.0"));
    assert_eq!(upgraded.version(Kubelet), Some("1.0.0"));
}

#[tokio::test]
async fn a_bad_download_changes_and_executes_nothing() {
    let host = Host::new();
    let mirror = Mock::mirror("1.2.3").await;
    let sources = mirror.sources();
    // The kubelet is downloaded first. `assert_install_fails` would notice the file that it creates.
    let marker_script = format!("#!/bin/sh\n: >{}\n", host.path("executed").display());
    mirror.publish(Kubelet, marker_script.as_bytes());

    let Location {
        url, checksum_url, ..
    } = mirror.locate(Kubectl);
    for (reply, texts) in [
        (
            ok(marker_script.as_bytes()),
            ["does not match its published checksum", "try again"],
        ),
        (Reply::Close(head(200, 1 << 31)), ["larger than", &url]),
        (Reply::Close(head(403, 0)), ["403 Forbidden", &url]),
        (redirect("kubectl"), ["more than 10 redirects", &url]),
    ] {
        mirror.set(&url, reply);
        host.assert_install_fails(&sources, &texts).await;
    }

    mirror.set(&checksum_url, ok(b"<html>"));
    host.assert_install_fails(&sources, &["has no SHA-256 checksum for kubectl", "--bundle"])
        .await;

    let closed = Sources::default().with_mirror("http://127.0.0.1:9".to_string());
    host.assert_install_fails(&closed, &["Connection refused", "--runtime-mirror"])
        .await;
}

#[tokio::test]
async fn a_hanging_mirror_times_out() {
    let mirror = Mock::mirror("1.2.3").await;
    mirror.set(&mirror.locate(Kubelet).url, Reply::Hang(Vec::new()));
    Host::new()
        .assert_install_fails(&mirror.sources(), &["/kubelet", "has stalled", "try again"])
        .await;
}

#[tokio::test]
async fn a_program_that_does_not_run_is_refused() {
    let mirror = Mock::mirror("1.2.3").await;
    for (content, cause) in [
        (
            "#!/bin/sh\necho 'libseccomp.so.2: not found' >&2; exit 127",
            "libseccomp.so.2",
        ),
        ("#!/nonexistent/loader\n", "dynamic loader"),
    ] {
        mirror.publish(Runc, content.as_bytes());
        Host::new()
            .assert_install_fails(&mirror.sources(), &["runc from", "does not run", cause])
            .await;
    }
}

#[tokio::test]
async fn hostile_archives_are_refused() {
    let host = Host::new();
    let mirror = Mock::mirror("1.2.3").await;
    let content = program("containerd", "1.2.3");
    let absolute = host.path("written").display().to_string();

    for (name, kind, cause) in [
        ("bin/../../../written", EntryType::Regular, "unsafe path"),
        (absolute.as_str(), EntryType::Regular, "unsafe path"),
        ("bin/ctr", EntryType::Symlink, "not a regular file"),
        ("bin/ctr", EntryType::Link, "not a regular file"),
        ("bin/ctr", EntryType::Fifo, "not a regular file"),
        ("bin/containerd", EntryType::Regular, "twice"),
        (
            "bin/other",
            EntryType::Regular,
            "lacks bin/containerd-shim-runc-v2",
        ),
    ] {
        let entries = [
            ("bin/containerd", EntryType::Regular, &content[..]),
            (name, kind, b""),
        ];
        mirror.publish(Containerd, &archive(&entries));
        host.assert_install_fails(&mirror.sources(), &[cause]).await;
    }
}
