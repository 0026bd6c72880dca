//! The connections, the maintenance calls and the lock of an etcd that svcnet manages.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use svcnet_store::{EtcdAdmin, EtcdConfig, LockError, MaintenanceLock, SharedValues};
use svcnet_sync::Mutex;

use crate::etcd::{Etcd, SOON};

fn config(etcd: &Etcd, members: &Arc<Mutex<Vec<SocketAddr>>>) -> EtcdConfig {
    let members = members.clone();
    EtcdConfig::managed(
        etcd.file("ca.crt"),
        (etcd.file("client.crt"), etcd.file("client.key")),
        Arc::new(move || members.lock().clone()),
    )
}

fn config_of_one(etcd: &Etcd) -> EtcdConfig {
    config(etcd, &Arc::new(Mutex::new(vec![etcd.address()])))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_passes_a_hanging_member_and_returns_to_the_first() {
    let etcd = Etcd::start().await;
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let members = Arc::new(Mutex::new(vec![hanging.local_addr().unwrap(), etcd.address()]));
    let values = SharedValues::new(&config(&etcd, &members)).unwrap();
    values.set("member", "second".into()).await.unwrap();

    // Another etcd stands for the first member, so that a read shows which one has served it. The client
    // reads its files for each connection.
    let first = Etcd::start().await;
    let direct = SharedValues::new(&config_of_one(&first)).unwrap();
    direct.set("member", "first".into()).await.unwrap();
    for file in ["ca.crt", "client.crt", "client.key"] {
        std::fs::copy(first.file(file), etcd.file(file)).unwrap();
    }
    members.lock()[0] = first.address();

    let deadline = Instant::now() + SOON;
    while values.get("member").await.unwrap().unwrap() != "first" {
        assert!(
            Instant::now() < deadline,
            "the client stays with the second member"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_is_added_listed_and_removed() {
    let etcd = Etcd::start().await;
    let admin = EtcdAdmin::new(&config_of_one(&etcd)).unwrap();
    let status = admin.status().await.unwrap();
    assert_eq!(status.leader, Some(status.member_id));
    assert!(status.version.starts_with("3."));
    assert_eq!(status.alarms, []);
    assert!((1..=status.size_bytes).contains(&status.used_bytes));

    // The learner never starts. Its port stays reserved, so that etcd dials nothing else.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let id = admin.add_learner(&url).await.unwrap();
    admin.set_api_port(id, 6443).await.unwrap();

    let members = admin.current_members().await.unwrap();
    let learner = members.iter().find(|member| member.id == id).unwrap();
    assert!(learner.is_learner);
    assert_eq!(learner.name, "");
    assert_eq!(learner.peer_url, url);
    assert_eq!(learner.api_port, Some(6443));

    let error = admin.promote(id).await.unwrap_err();
    assert!(error.to_string().contains("in sync with leader"), "{error}");

    admin.remove(id).await.unwrap();
    assert_eq!(admin.current_members().await.unwrap().len(), 1);

    admin
        .compact(admin.status().await.unwrap().revision)
        .await
        .unwrap();
    admin.defragment().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_gets_another_peer_url() {
    let etcd = Etcd::start().await;
    let admin = EtcdAdmin::new(&config_of_one(&etcd)).unwrap();
    let id = admin.status().await.unwrap().member_id;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());

    admin.set_peer_url(id, &url).await.unwrap();

    let members = admin.current_members().await.unwrap();
    assert_eq!(members[0].peer_url, url);
    assert!(!members[0].is_learner);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lock_has_one_holder() {
    let etcd = Etcd::start().await;
    let config = config_of_one(&etcd);
    let lock = MaintenanceLock::try_acquire(&config, "s2 is joining")
        .await
        .unwrap();
    assert!(lock.is_held().await.unwrap());

    let refused = MaintenanceLock::try_acquire(&config, "s3 is joining").await;
    assert!(matches!(refused, Err(LockError::Busy(purpose)) if purpose == "s2 is joining"));

    lock.release().await;
    MaintenanceLock::try_acquire(&config, "s3 is joining")
        .await
        .unwrap();
}
