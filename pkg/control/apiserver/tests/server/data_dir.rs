//! Incomplete and damaged data directories.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;
use svcnet_apiserver::{ApiServer, Problem, replace_lost_ca, restore_store, salvage_store, snapshot_store};

use crate::harness::{TestServer, config};

const MAP: &str = "/api/v1/namespaces/default/configmaps/m";

async fn stopped_server() -> std::sync::Arc<tempfile::TempDir> {
    let server = TestServer::start().await;
    for (kind, name) in [("configmaps", "m"), ("secrets", "s")] {
        let path = format!("/api/v1/namespaces/default/{kind}");
        server
            .post(&path, &json!({"metadata": {"name": name}}))
            .await
            .assert_code(201);
    }
    server.stop().await
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.append(&mut files(&path));
        }
        found.insert(path.clone(), fs::read(path).unwrap_or_default());
    }
    found
}

/// The error of a start, which must not change anything.
async fn start_error(dir: &Path) -> String {
    let before = files(dir);
    let error = ApiServer::start(config(dir)).await.unwrap_err().to_string();
    assert!(files(dir) == before, "{error}");
    error
}

/// Where a part of the data directory is kept while it is missing.
fn moved_path(dir: &Path, index: usize) -> PathBuf {
    dir.join(format!("away{index}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_part_stops_the_start_with_a_remedy() {
    let dir = stopped_server().await;
    let data = dir.path().join("data");
    let cases: [(&[&str], &str); 7] = [
        (&["pki"], "svcnet store new-ca"),
        (&["pki/ca.crt"], "svcnet store new-ca"),
        (&["pki/ca.key"], "svcnet store new-ca"),
        (&["pki/ca.crt", "pki/ca.key"], "svcnet store new-ca"),
        (&["encryption.key"], "restore the key file"),
        (&["store/FORMAT"], "svcnet store salvage"),
        (&["store/db"], "svcnet store salvage"),
    ];

    for (parts, remedy) in cases {
        for (index, part) in parts.iter().enumerate() {
            fs::rename(data.join(part), moved_path(dir.path(), index)).unwrap();
        }
        let error = start_error(dir.path()).await;
        assert!(error.contains(remedy), "{parts:?}: {error}");
        for (index, part) in parts.iter().enumerate() {
            fs::rename(moved_path(dir.path(), index), data.join(part)).unwrap();
        }
    }

    assert!(
        replace_lost_ca(&data)
            .unwrap_err()
            .to_string()
            .contains("is intact")
    );

    fs::copy(data.join("pki/admin.key"), data.join("pki/ca.key")).unwrap();
    assert!(
        start_error(dir.path())
            .await
            .contains("ca.key is not the key of ca.crt")
    );

    let backup_dir = replace_lost_ca(&data).unwrap().unwrap();
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(server.get(MAP).await.code, 200);
    assert_ne!(
        fs::read(backup_dir.join("ca.crt")).unwrap(),
        fs::read(data.join("pki/ca.crt")).unwrap()
    );
    assert_eq!(
        crate::client::Client::from_kubeconfig(&server, "etc/kubeconfig.yaml")
            .get(MAP)
            .await,
        200
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_starts_in_a_fresh_directory_once_without_a_ca() {
    let old = stopped_server().await;
    let snapshot = old.path().join("snapshot");
    fs::write(
        &snapshot,
        snapshot_store(&old.path().join("data")).unwrap().concat(),
    )
    .unwrap();

    let dir = std::sync::Arc::new(tempfile::tempdir().unwrap());
    let data = dir.path().join("data");
    restore_store(&snapshot, &data, false).unwrap();
    assert!(start_error(dir.path()).await.contains("encryption.key"));

    fs::copy(
        old.path().join("data/encryption.key"),
        data.join("encryption.key"),
    )
    .unwrap();
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(server.get(MAP).await.code, 200);

    let dir = server.stop().await;
    fs::remove_dir_all(data.join("pki")).unwrap();
    assert!(start_error(dir.path()).await.contains("pki"));

    restore_store(&snapshot, &data, true).unwrap();
    assert!(start_error(dir.path()).await.contains("pki"));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_encryption_key_everything_else_is_salvaged() {
    let dir = stopped_server().await;
    let data = dir.path().join("data");
    let snapshot = dir.path().join("snapshot");
    fs::remove_file(data.join("encryption.key")).unwrap();

    let salvaged = salvage_store(&data).unwrap();
    let problems: Vec<_> = salvaged.findings.iter().map(|finding| &finding.problem).collect();
    assert!(
        matches!(problems[..], [Problem::Unusable { path, .. }] if path == "default/s"),
        "{problems:?}"
    );

    fs::write(&snapshot, salvaged.snapshot.concat()).unwrap();
    restore_store(&snapshot, &data, true).unwrap();
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(server.get(MAP).await.code, 200);

    server.stop().await;
}
