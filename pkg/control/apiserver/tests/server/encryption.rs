//! Encryption of Secrets on disk.

use std::path::Path;

use serde_json::{Value, json};
use svcnet_apiserver::{ApiServer, Error};

use crate::harness::{TestServer, config};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
/// "a-very-secret-word" in base64, as in the object.
const SECRET_VALUE: &str = "YS12ZXJ5LXNlY3JldC13b3Jk";

fn is_on_disk(dir: &Path, needle: &str) -> bool {
    let mut files = vec![dir.to_path_buf()];
    let mut found = false;
    while let Some(path) = files.pop() {
        if path.is_dir() {
            files.extend(std::fs::read_dir(&path).unwrap().map(|e| e.unwrap().path()));
            continue;
        }
        let bytes = std::fs::read(&path).unwrap();
        found |= bytes.windows(needle.len()).any(|w| w == needle.as_bytes());
    }

    found
}

async fn start_with_secret() -> TestServer {
    let server = TestServer::start().await;
    let secret = json!({"metadata": {"name": "s"}, "data": {"word": SECRET_VALUE}});
    assert_eq!(server.post(SECRETS, &secret).await.code, 201);

    let map = json!({"metadata": {"name": "m"}, "data": {"word": "an-open-word"}});
    server
        .post("/api/v1/namespaces/default/configmaps", &map)
        .await
        .assert_code(201);
    server
}

async fn secret_value(server: &TestServer) -> Value {
    server.get(&format!("{SECRETS}/s")).await.body["data"]["word"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_encrypted_on_disk_and_survive_a_restart() {
    let server = start_with_secret().await;
    assert_eq!(secret_value(&server).await, SECRET_VALUE);

    let dir = server.stop().await;
    assert!(!is_on_disk(dir.path(), SECRET_VALUE));
    assert!(!is_on_disk(dir.path(), "a-very-secret-word"));
    assert!(
        is_on_disk(dir.path(), "an-open-word"),
        "or nothing would be found at all"
    );

    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(secret_value(&server).await, SECRET_VALUE);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_wrong_key_is_reported_and_changes_nothing() {
    let dir = start_with_secret().await.stop().await;
    let key = dir.path().join("data/encryption.key");
    let original = std::fs::read_to_string(&key).unwrap();
    std::fs::remove_file(&key).unwrap();

    let missing = ApiServer::start(config(dir.path())).await.unwrap_err();
    let message = missing.to_string();
    assert!(message.contains("secrets default/s in"), "{message}");
    assert!(message.contains("is not in"), "{message}");
    assert!(message.contains(&key.display().to_string()), "{message}");
    assert!(
        !key.exists(),
        "no key is made that would be taken for the right one"
    );

    let other = original.lines().next_back().unwrap().replace("key1 ", "other ");
    let other = format!("{}AAAA{}\n", &other[..6], &other[10..]);
    crate::harness::write_private(&key, &other);
    let wrong = ApiServer::start(config(dir.path())).await.unwrap_err();
    assert!(wrong.to_string().contains("restore the key file"), "{wrong}");

    crate::harness::write_private(&key, "key1 too-short\n");
    let bad = ApiServer::start(config(dir.path())).await.unwrap_err();
    assert!(matches!(bad, Error::Keys(_)), "{bad}");
    assert!(bad.to_string().contains("line 1"), "{bad}");

    crate::harness::write_private(&key, &original);
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(secret_value(&server).await, SECRET_VALUE);

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_rotated_by_a_restart() {
    let dir = start_with_secret().await.stop().await;
    let key = dir.path().join("data/encryption.key");
    let old = std::fs::read_to_string(&key).unwrap();
    let new = "new QUJDREVGR0hJSktMTU5PUFFSU1RVVldYWVphYmNkZWY=\n";
    crate::harness::write_private(&key, &format!("{new}{old}"));

    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(secret_value(&server).await, SECRET_VALUE);

    let dir = server.stop().await;

    // Everything is encrypted with the new key now.
    crate::harness::write_private(&key, new);
    let server = TestServer::start_with(dir, Vec::new()).await;
    assert_eq!(secret_value(&server).await, SECRET_VALUE);

    let dir = server.stop().await;
    crate::harness::write_private(&key, &old);
    assert!(
        ApiServer::start(config(dir.path())).await.is_err(),
        "the old one is of no use any more"
    );
}
