//! Rotations of the encryption key, the server token and the CA, and servers with files from before them.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use svcnet_apiserver::{
    ApiServer, EtcdConfig, check_datastore, export_datastore, import_datastore, replace_keys,
    restore_datastore, restore_store, snapshot_store,
};
use svcnet_apiserver_object::records::Records;
use svcnet_poll::future::wait_until;
use svcnet_store::{CollectionSpec, Store};

use crate::client::Client;
use crate::etcd::Etcd;
use crate::harness::{TestServer, config, write_private};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const KEYS: &str = "encryption.key";
const TOKEN: &str = "token";
const CA: &str = "pki/ca.crt";
/// The token in the settings of every server, also after its revocation.
const CONFIGURED: &str = "a-secret-of-our-own";

struct Host {
    dir: Arc<tempfile::TempDir>,
    datastore: Option<EtcdConfig>,
}

impl Host {
    fn new(datastore: Option<&EtcdConfig>) -> Self {
        Self {
            dir: Arc::new(tempfile::tempdir().unwrap()),
            datastore: datastore.cloned(),
        }
    }

    /// Another host with a copy of the present keys.
    fn backup(&self) -> Self {
        let copy = Self::new(self.datastore.as_ref());
        fs::create_dir_all(copy.data().join("pki")).unwrap();
        for name in [KEYS, TOKEN, "token.revoked", CA, "pki/ca.key"] {
            if self.data().join(name).exists() {
                copy.write(name, &self.read(name));
            }
        }
        copy
    }

    async fn open(&self) -> Result<ApiServer, svcnet_apiserver::Error> {
        let mut config = config(self.dir.path());
        config.datastore.clone_from(&self.datastore);
        config.token = Some(CONFIGURED.to_string());
        Box::pin(ApiServer::start(config)).await
    }

    async fn start(&self) -> TestServer {
        TestServer::run(self.dir.clone(), self.open().await.unwrap())
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.data().join(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        write_private(&self.data().join(name), text);
    }

    fn key_lines(&self) -> Vec<String> {
        self.read(KEYS)
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(str::to_string)
            .collect()
    }

    /// Inserts a new first key, and returns its line.
    fn add_key(&self) -> String {
        let line = format!("new {}", STANDARD.encode([7; 32]));
        self.write(KEYS, &format!("{line}\n{}", self.read(KEYS)));
        line
    }

    async fn snapshot(&self, name: &str) -> PathBuf {
        let bytes = match &self.datastore {
            Some(datastore) => export_datastore(datastore, &self.data()).await.unwrap(),
            None => snapshot_store(&self.data()).unwrap().concat(),
        };
        let path = self.dir.path().join(name);
        fs::write(&path, bytes).unwrap();
        path
    }
}

async fn create_secret(server: &TestServer, name: &str) {
    let secret = json!({"metadata": {"name": name}, "data": {"a": "Yg=="}});
    server.post(SECRETS, &secret).await.assert_code(201);
}

async fn assert_secrets(server: &TestServer, count: usize) {
    let list = server.get(SECRETS).await.assert_code(200);
    let items = list["items"].as_array().unwrap();
    assert_eq!(items.len(), count);
    assert!(items.iter().all(|secret| secret["data"]["a"] == "Yg=="));
}

/// Whether this key alone decrypts all objects.
async fn decrypts_all(datastore: &EtcdConfig, line: &str) -> bool {
    let dir = tempfile::tempdir().unwrap();
    write_private(&dir.path().join(KEYS), line);
    check_datastore(datastore, dir.path()).await.is_ok()
}

async fn revoke_token(server: &TestServer) {
    Client::from_kubeconfig(server, "etc/kubeconfig.yaml")
        .revoke("server")
        .await;
}

async fn assert_token(server: &TestServer, valid: &str, revoked: &str) {
    let client = Client::anonymous(server);
    assert_eq!(client.get_with_token("/api", valid.trim()).await, 200);
    assert_eq!(client.get_with_token("/api", revoked.trim()).await, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_encryption_key_reaches_all_servers_and_the_old_one_never_returns() {
    let etcd = Etcd::start().await;
    let datastore = etcd.config("/svcnet");
    let running = Host::new(Some(&datastore));
    let server = running.start().await;
    // More than a start re-encrypts.
    let count = 120;
    for index in 0..count {
        create_secret(&server, &format!("s{index}")).await;
    }
    let snapshot = running.snapshot("before").await;
    let stopped = running.backup();
    let outdated = running.backup();

    // The server that begins the rotation never runs.
    let edited = running.backup();
    let new = edited.add_key();
    svcnet_apiserver::recover_token(&datastore, &edited.data())
        .await
        .unwrap();
    wait_until("the old key is retired", async || {
        running.key_lines() == [new.as_str()]
    })
    .await;
    create_secret(&server, "late").await;
    assert!(decrypts_all(&datastore, &new).await);
    assert_secrets(&server, count + 1).await;

    let returned = stopped.start().await;
    assert_secrets(&returned, count + 1).await;
    assert_eq!(stopped.read(KEYS), running.read(KEYS));
    returned.stop().await;
    server.stop().await;

    // The snapshot is readable with the new file. With the old one, it is restored with the retired key.
    for (host, prefix) in [(&running, "/new"), (&outdated, "/old")] {
        let datastore = etcd.config(prefix);
        restore_datastore(&snapshot, &datastore, &host.data(), false)
            .await
            .unwrap();
        let mut restored = running.backup();
        restored.datastore = Some(datastore.clone());
        let server = restored.start().await;
        wait_until("the new key is used", async || {
            decrypts_all(&datastore, &new).await
        })
        .await;
        assert_secrets(&server, count).await;
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_has_missed_a_rotation_fetches_the_key_of_a_secret() {
    let etcd = Etcd::start().await;
    let datastore = etcd.config("/svcnet");
    let lagging = Host::new(Some(&datastore));
    // Its store follows etcd, but its tasks do not run yet.
    let opened = lagging.open().await.unwrap();

    let edited = lagging.backup();
    let new = edited.add_key();
    let server = edited.start().await;
    assert_eq!(edited.key_lines(), [new]);
    create_secret(&server, "s").await;
    server.stop().await;

    let server = TestServer::run(lagging.dir.clone(), opened);
    wait_until("the server has caught up", async || {
        server.get(SECRETS).await.code == 200
    })
    .await;
    assert_secrets(&server, 1).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_waits_for_servers_of_earlier_releases() {
    let etcd = Etcd::start().await;
    let datastore = etcd.config("/svcnet");
    let host = Host::new(Some(&datastore));
    host.start().await.stop().await;
    let old = host.key_lines().remove(0);

    let collection = "masterleases.svcnet.io";
    let spec = CollectionSpec {
        name: collection.to_string(),
        ..CollectionSpec::default()
    };
    let store = Store::open_etcd(&datastore, &[spec], None).await.unwrap();
    let servers = Records::new(&store, collection);
    let record = json!({"address": "127.0.0.2", "port": 6443, "signsHeartbeats": true});
    servers.put("earlier", &record, None).await.unwrap();

    let new = host.add_key();
    host.start().await.stop().await;
    // The old key is deleted too early.
    host.write(KEYS, &new);
    let server = host.start().await;
    create_secret(&server, "s").await;
    assert_eq!(host.key_lines(), [old.clone(), format!("{new} # next")]);
    assert!(decrypts_all(&datastore, &old).await);

    let (_, revision) = servers.get::<serde_json::Value>("earlier").unwrap();
    servers.delete("earlier", revision).await.unwrap();
    wait_until("the old key is retired", async || {
        host.key_lines() == [new.as_str()]
    })
    .await;
    assert!(decrypts_all(&datastore, &new).await);
    server.stop().await;

    // A mistake on one server does not reach the others.
    let other = host.backup();
    host.write(KEYS, &format!("typo AAAA\n{new}\n"));
    assert!(host.open().await.unwrap_err().to_string().contains("line 1"));
    other.start().await.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_restore_revives_a_revoked_server_token() {
    let etcd = Etcd::start().await;
    let datastore = etcd.config("/svcnet");
    let first = Host::new(Some(&datastore));
    let second = Host::new(Some(&datastore));
    let servers = [first.start().await, second.start().await];
    let leaked = first.read(TOKEN);
    let before = second.snapshot("before").await;
    let outdated = second.backup();

    revoke_token(&servers[0]).await;
    let current = first.read(TOKEN);
    wait_until("the other server has the token", async || {
        second.read(TOKEN) == current
    })
    .await;
    let after = second.snapshot("after").await;
    for server in servers {
        server.stop().await;
    }

    // Both the objects and the server's files are from before the revocation.
    restore_datastore(&before, &datastore, &second.data(), true)
        .await
        .unwrap();
    let server = outdated.backup().start().await;
    assert_token(&server, &current, &leaked).await;
    server.stop().await;

    for (prefix, mut host, snapshot, keeps_token) in [
        ("/backup", second.backup(), &after, true),
        ("/older-snapshot", second.backup(), &before, true),
        ("/older-files", outdated, &after, false),
    ] {
        let datastore = etcd.config(prefix);
        import_datastore(snapshot, &datastore, &host.data(), Some(CONFIGURED))
            .await
            .unwrap();
        host.datastore = Some(datastore);
        let server = host.start().await;
        assert_eq!(host.read(TOKEN) == current, keeps_token, "{prefix}");
        assert_token(&server, &host.read(TOKEN), &leaked).await;
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_servers_take_a_new_ca() {
    let etcd = Etcd::start().await;
    let datastore = etcd.config("/svcnet");
    let first = Host::new(Some(&datastore));
    let server = first.start().await;
    create_secret(&server, "s").await;
    let second = first.backup();
    let leaked = first.backup();

    let refused = replace_keys(Some(&datastore), &first.data()).await.unwrap_err();
    assert!(refused.to_string().contains("servers are running"), "{refused}");
    server.stop().await;
    let aside = replace_keys(Some(&datastore), &first.data())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(fs::read_to_string(aside.join("ca.crt")).unwrap(), leaked.read(CA));

    let server = second.start().await;
    assert_eq!(second.read(CA), first.read(CA));
    assert_ne!(second.read(CA), leaked.read(CA));
    assert_token(&server, &first.read(TOKEN), &leaked.read(TOKEN)).await;
    assert_ne!(second.key_lines()[0], leaked.key_lines()[0]);
    assert!(decrypts_all(&datastore, &second.key_lines()[0]).await);

    revoke_token(&server).await;
    server.stop().await;
    let refused = leaked.open().await.unwrap_err();
    assert!(refused.to_string().contains("cannot decrypt"), "{refused}");

    // Without the CA and the token, only an encryption key that reads the Secrets is enough.
    for host in [&leaked, &second] {
        for name in [TOKEN, "pki/ca.key"] {
            fs::remove_file(host.data().join(name)).unwrap();
        }
    }
    let refused = replace_keys(Some(&datastore), &leaked.data()).await.unwrap_err();
    assert!(
        refused.to_string().contains("does not have the keys"),
        "{refused}"
    );
    replace_keys(Some(&datastore), &second.data()).await.unwrap();
    let server = second.start().await;
    assert_secrets(&server, 1).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_embedded_store_keeps_retired_keys_and_ignores_a_revoked_setting() {
    let host = Host::new(None);
    let server = host.start().await;
    create_secret(&server, "s").await;
    let leaked = host.read(TOKEN);
    revoke_token(&server).await;
    server.stop().await;
    let current = host.read(TOKEN);
    let snapshot = host.snapshot("before").await;

    let old = host.key_lines().remove(0);
    let new = host.add_key();
    host.start().await.stop().await;
    host.write(KEYS, &host.read(KEYS).replace(&format!("\n{old}"), ""));
    assert_eq!(host.key_lines(), [new.as_str()]);

    restore_store(&snapshot, &host.data(), true).unwrap();
    let server = host.start().await;
    assert_secrets(&server, 1).await;
    assert_token(&server, &current, &leaked).await;
    server.stop().await;

    let ca = host.read(CA);
    replace_keys(None, &host.data()).await.unwrap();
    let server = host.start().await;
    assert_secrets(&server, 1).await;
    assert_ne!(host.read(CA), ca);
    assert_ne!(host.key_lines()[0], new);
    assert!(!host.read(TOKEN).ends_with(current.split_once("::").unwrap().1));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_token_is_revoked_despite_a_malformed_key_file() {
    let etcd = Etcd::start().await;
    let host = Host::new(Some(&etcd.config("/svcnet")));
    let server = host.start().await;
    let leaked = host.read(TOKEN);
    host.write(KEYS, "not a key\n");

    revoke_token(&server).await;

    assert_token(&server, &host.read(TOKEN), &leaked).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_restore_replaces_nothing_without_a_safety_copy() {
    let etcd = Etcd::start().await;
    let datastore = etcd.config("/svcnet");
    let host = Host::new(Some(&datastore));
    let server = host.start().await;
    let snapshot = host.snapshot("before").await;
    create_secret(&server, "s").await;
    server.stop().await;

    let keyless = host.backup();
    keyless.write(KEYS, &format!("other {}\n", STANDARD.encode([7; 32])));
    let refused = restore_datastore(&snapshot, &datastore, &keyless.data(), true)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("cannot back up"), "{refused}");

    let restored = restore_datastore(&snapshot, &datastore, &host.data(), true)
        .await
        .unwrap();
    restore_datastore(&restored.aside.unwrap(), &datastore, &host.data(), true)
        .await
        .unwrap();
    let server = host.start().await;
    assert_secrets(&server, 1).await;
    server.stop().await;
}
