//! A server's data as a whole: snapshot, restore, check; and the disk writes of an idle server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use kube::Api;
use kube::api::{DeleteParams, ListParams, PostParams};
use serde_json::json;
use svcnet_e2e::CommandOutput;

use crate::etcd::Etcd;
use crate::servers::process::Server;

/// The commands of `svcnet store`, for the files of one server.
struct Store {
    data_dir: PathBuf,
    kubeconfig: PathBuf,
}

impl Store {
    fn of(server: &Server) -> Self {
        Self {
            data_dir: server.data_dir(),
            kubeconfig: server.kubeconfig(),
        }
    }

    fn snapshot(&self, args: &[&str]) -> CommandOutput {
        let mut command = store_command("snapshot", args);
        command.arg("--kubeconfig").arg(&self.kubeconfig);
        command.output().unwrap().into()
    }

    fn check(&self) -> CommandOutput {
        let mut command = store_command("check", &[]);
        command.arg("--data-dir").arg(&self.data_dir);
        command.arg("--kubeconfig").arg(&self.kubeconfig);
        command.output().unwrap().into()
    }

    fn restore(&self, file: &str, flags: &[&str]) -> CommandOutput {
        let mut command = store_command("restore", &[file]);
        command.args(flags).arg("--data-dir").arg(&self.data_dir);
        command.output().unwrap().into()
    }

    fn salvage(&self, file: &str) -> CommandOutput {
        let mut command = store_command("salvage", &[file]);
        command.arg("--data-dir").arg(&self.data_dir);
        command.output().unwrap().into()
    }
}

fn store_command(verb: &str, args: &[&str]) -> Command {
    let mut command = svcnet_e2e::command();
    command.args(["store", verb]).args(args);
    command
}

fn config_map() -> ConfigMap {
    let map = json!({
        "metadata": {"name": "a"},
        "data": {"x": "y"},
    });
    serde_json::from_value(map).unwrap()
}

fn secret() -> Secret {
    let secret = json!({
        "metadata": {"name": "s"},
        "stringData": {"x": "y"},
    });
    serde_json::from_value(secret).unwrap()
}

fn revision(text: Option<String>) -> u64 {
    text.unwrap().parse::<u64>().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_of_a_running_server_comes_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(dir.path(), "one", &[]);
    let client = server.start().await;

    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "default");
    let original = maps.create(&PostParams::default(), &config_map()).await.unwrap();
    secrets.create(&PostParams::default(), &secret()).await.unwrap();

    let store = Store::of(&server);
    let file = dir.path().join("snapshot").display().to_string();
    assert!(store.snapshot(&[&file]).text().contains(&file));
    assert!(store.snapshot(&[&file]).err.contains("already exists"));
    assert!(
        !std::fs::read(&file).unwrap().windows(4).any(|w| w == b"eQ=="),
        "the Secret's value"
    );

    let report = store.check();
    assert!(
        report.text().contains("configmaps") && report.text().contains("its datastore is sled"),
        "{report:?}"
    );

    let refused = store.restore(&file, &[]);
    assert!(!refused.ok && refused.err.contains("--force"), "{refused:?}");
    let refused = store.restore(&file, &["--force"]);
    assert!(!refused.ok && refused.err.contains("in use"), "{refused:?}");

    // After the snapshot, one object is deleted and another created.
    maps.delete("a", &DeleteParams::default()).await.unwrap();
    let late: ConfigMap = serde_json::from_value(json!({"metadata": {"name": "late"}})).unwrap();
    let late = maps.create(&PostParams::default(), &late).await.unwrap();
    server.kill();
    let checked = store.check();
    assert!(checked.text().contains("is intact"), "{checked:?}");

    let stopped = dir.path().join("stopped").display().to_string();
    let salvaged = dir.path().join("salvaged").display().to_string();
    let data_dir = server.data_dir().display().to_string();
    store.snapshot(&[&stopped, "--data-dir", &data_dir]).text();
    assert!(store.salvage(&salvaged).text().contains("nothing was lost"));
    assert!(std::fs::read(stopped).unwrap() == std::fs::read(salvaged).unwrap());

    let truncated = dir.path().join("cut").display().to_string();
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&truncated, &bytes[..bytes.len() - 1]).unwrap();
    let refused = store.restore(&truncated, &["--force"]);
    assert!(
        !refused.ok && refused.err.contains("truncated or corrupted"),
        "{refused:?}"
    );

    // The key of the snapshot was replaced.
    let key_file = server.data_dir().join("encryption.key");
    let keys = std::fs::read(&key_file).unwrap();
    std::fs::write(&key_file, format!("key2 {}=\n", "A".repeat(43))).unwrap();
    let refused = store.restore(&file, &["--force"]);
    assert!(
        !refused.ok && refused.err.contains("is encrypted with a key"),
        "{refused:?}"
    );
    std::fs::write(&key_file, keys).unwrap();
    assert_eq!(store.check().text(), checked.text());

    let restored = store.restore(&file, &["--force"]);
    assert!(restored.text().contains("objects restored"), "{restored:?}");

    let client = server.start().await;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let secrets: Api<Secret> = Api::namespaced(client, "default");
    assert_eq!(maps.get("a").await.unwrap(), original);
    assert_eq!(secrets.get("s").await.unwrap().data.unwrap()["x"].0, b"y");
    assert!(maps.get_opt("late").await.unwrap().is_none());

    let list = maps.list(&ListParams::default()).await.unwrap();
    assert!(revision(list.metadata.resource_version) > revision(late.metadata.resource_version));
}

#[derive(Debug, PartialEq, Eq)]
struct FileState {
    length: u64,
    modified: SystemTime,
}

/// What changes when a server writes to its disk.
#[derive(Debug, PartialEq, Eq)]
struct DiskState {
    files: BTreeMap<PathBuf, FileState>,
    bytes_written: u64,
}

fn disk_state(server: &Server) -> DiskState {
    let mut files = BTreeMap::new();
    collect_files(&server.data_dir(), &mut files);
    DiskState {
        files,
        bytes_written: bytes_written(server.pid()),
    }
}

fn collect_files(dir: &Path, found: &mut BTreeMap<PathBuf, FileState>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let metadata = entry.metadata().unwrap();
        if metadata.is_dir() {
            collect_files(&entry.path(), found);
        } else {
            let state = FileState {
                length: metadata.len(),
                modified: metadata.modified().unwrap(),
            };
            found.insert(entry.path(), state);
        }
    }
}

/// Bytes that a process has written to disk.
fn bytes_written(pid: u32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    line.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_server_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(dir.path(), "one", &[]);
    server.start().await;

    // The controllers renew their Lease every two seconds, and check the default objects every five. Work
    // left from the start is over after one quiet interval; a server that writes all the time never has one.
    for _ in 0..5 {
        let before = disk_state(&server);
        tokio::time::sleep(Duration::from_secs(6)).await;
        if disk_state(&server) == before {
            return;
        }
    }
    panic!("it keeps writing: {:?}", disk_state(&server));
}

/// What a restored server must have in common with the original.
async fn assert_restored(client: &kube::Client, original: &ConfigMap, web: &str) {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "default");
    let services: Api<Service> = Api::namespaced(client.clone(), "default");

    let map = maps.get("a").await.unwrap();
    assert_eq!(map.data, original.data);
    assert_eq!(map.metadata.uid, original.metadata.uid);
    assert_eq!(secrets.get("s").await.unwrap().data.unwrap()["x"].0, b"y");
    let spec = services.get("web").await.unwrap().spec.unwrap();
    assert_eq!(spec.cluster_ip.as_deref(), Some(web));

    // Allocations are restored too: the address is not given out again.
    let again = json!({
        "metadata": {"name": "again"},
        "spec": {"clusterIP": web, "ports": [{"port": 80}]},
    });
    let again: Service = serde_json::from_value(again).unwrap();
    let refused = services.create(&PostParams::default(), &again).await;
    assert!(
        matches!(&refused, Err(kube::Error::Api(status)) if status.code == 422),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_moves_a_cluster_to_an_etcd_and_back() {
    let etcd = Etcd::start().await;
    let dir = etcd.file("one");
    let mut server = Server::new(&dir, "one", &[]);
    let client = server.start().await;

    let post = PostParams::default();
    let web = json!({
        "metadata": {"name": "web"},
        "spec": {"ports": [{"port": 80}]},
    });
    let web: Service = serde_json::from_value(web).unwrap();

    let original = Api::namespaced(client.clone(), "default")
        .create(&post, &config_map())
        .await
        .unwrap();
    Api::namespaced(client.clone(), "default")
        .create(&post, &secret())
        .await
        .unwrap();
    let web = Api::namespaced(client.clone(), "default")
        .create(&post, &web)
        .await
        .unwrap();
    let web = web.spec.unwrap().cluster_ip.unwrap();

    let store = Store::of(&server);
    let from_sled = etcd.file("sled.snapshot").display().to_string();
    store.snapshot(&[&from_sled]).text();

    // A token is not an API object, but is part of the snapshot.
    let created = svcnet_e2e::command()
        .args([
            "token",
            "create",
            "--role",
            "viewer",
            "--ttl",
            "0",
            "--kubeconfig",
        ])
        .arg(server.kubeconfig())
        .output();
    let viewer = CommandOutput::from(created.unwrap()).text().to_string();
    let with_token = etcd.file("token.snapshot").display().to_string();
    store.snapshot(&[&with_token]).text();

    let token = server.token();
    server.stop();

    let on_etcd = Server::etcd_args(&etcd, &token);
    let datastore_args: Vec<&str> = on_etcd[..8].iter().map(String::as_str).collect();
    let forced_args = [&datastore_args[..], &["--force"]].concat();
    let done = store.restore(&with_token, &datastore_args);
    assert!(done.text().contains("objects restored to etcd"), "{done:?}");

    let mut server = Server::new(&dir, "one", &on_etcd);
    let client = server.start().await;
    assert_restored(&client, &original, &web).await;

    let viewing = Command::new("kubectl")
        .args([
            "--kubeconfig",
            "/dev/null",
            "--insecure-skip-tls-verify",
            "--server",
        ])
        .args([
            &server.url(),
            "--token",
            &viewer,
            "get",
            "configmap",
            "a",
            "-o",
            "name",
        ])
        .output();
    assert_eq!(CommandOutput::from(viewing.unwrap()).text(), "configmap/a");

    let refused = store.restore(&from_sled, &forced_args);
    assert!(
        !refused.ok && refused.err.contains("servers are running on this etcd"),
        "{refused:?}"
    );

    // Back to the embedded store, with an object created meanwhile.
    let late: ConfigMap = serde_json::from_value(json!({"metadata": {"name": "late"}})).unwrap();
    Api::namespaced(client, "default")
        .create(&post, &late)
        .await
        .unwrap();

    let from_etcd = etcd.file("etcd.snapshot").display().to_string();
    store.snapshot(&[&from_etcd]).text();
    server.stop();

    let refused = store.restore(&from_sled, &datastore_args);
    assert!(!refused.ok && refused.err.contains("--force"), "{refused:?}");

    // A server cannot open an etcd with a damaged value, but the other objects must still be saved.
    let damaged = svcnet_store::SharedValues::new(&etcd.config("/svcnet/o/configmaps")).unwrap();
    damaged.set("damaged", "x".into()).await.unwrap();
    let forced = store.restore(&from_sled, &forced_args);
    let mut lines = forced.text().lines();
    let saved = lines.find_map(|line| line.strip_prefix("the replaced objects are now in the snapshot "));
    assert!(store.restore(saved.unwrap(), &["--force"]).ok);
    assert!(store.restore(&from_etcd, &["--force"]).ok);

    let mut server = Server::new(&dir, "one", &[]);
    let client = server.start().await;
    assert_restored(&client, &original, &web).await;
    let maps: Api<ConfigMap> = Api::namespaced(client, "default");
    assert!(maps.get_opt("late").await.unwrap().is_some());
    server.stop();

    // The snapshot that was forced onto the etcd contains neither that object nor the token.
    let mut server = Server::new(&dir, "one", &on_etcd);
    let client = server.start().await;
    let maps: Api<ConfigMap> = Api::namespaced(client, "default");
    assert!(maps.get_opt("a").await.unwrap().is_some());
    assert!(maps.get_opt("late").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_store_is_missing_begins_no_new_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::new(dir.path(), "one", &[]);
    server.start().await;
    server.stop();

    let store = server.data_dir().join("store");
    let moved = dir.path().join("away");
    std::fs::rename(&store, &moved).unwrap();
    // As where a disk is to be mounted.
    std::fs::create_dir(&store).unwrap();

    server.spawn();
    let log = server.await_startup_failure();
    assert!(
        log.contains("store is missing") && log.contains("--datastore-endpoint"),
        "{log}"
    );

    std::fs::remove_dir(&store).unwrap();
    std::fs::rename(&moved, &store).unwrap();
    server.start().await;
}
