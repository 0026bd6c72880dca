//! A server, or the etcd below it, is killed while Services are created: acknowledged writes survive,
//! revisions never go back, and no address or port is allocated twice.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use k8s_openapi::api::core::v1::Service;
use kube::Api;
use kube::api::ListParams;
use svcnet_poll::future::wait_until;

use crate::etcd::{Etcd, SOON};
use crate::servers::load::{Load, WriteLog};
use crate::servers::process::Server;

/// Kills the server in each round; with an etcd, the two in turn.
async fn run_kill_rounds(mut server: Server, mut etcd: Option<Etcd>, kills: usize) {
    let mut client = server.start().await;
    let writes = Arc::new(WriteLog::default());
    let mut last_revision = 0;

    for round in 0..kills {
        let load = Load::start(&client, &writes, &format!("r{round}"));

        // Kill in the middle of writing, after a different number of responses each time.
        let initial_count = writes.acknowledged.load(Ordering::Relaxed);
        let write_count = 20 + round * 37 % 60;
        let deadline = Instant::now() + SOON;
        while writes.acknowledged.load(Ordering::Relaxed) < initial_count + write_count {
            assert!(Instant::now() < deadline, "no answers: {}", server.log());
            tokio::time::sleep(std::time::Duration::from_micros(500)).await;
        }

        match &mut etcd {
            Some(etcd) if round % 2 == 1 => {
                etcd.kill();
                load.stop().await;
                etcd.restart().await;
                let services: Api<Service> = Api::namespaced(client.clone(), "default");
                wait_until("the server is back at etcd", async || {
                    services.list(&ListParams::default().limit(1)).await.is_ok()
                })
                .await;
            }
            _ => {
                server.kill();
                load.stop().await;
                client = server.start().await;
            }
        }

        let revision = writes.verify(&client).await;
        assert!(revision > last_revision, "round {round}: revisions go back");
        last_revision = revision;
        if round % 20 == 19 {
            writes.clear(&client).await;
        }
    }
}

/// `test/soak` sets `SVCNET_STORE_KILLS` to 200.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_killed_under_load_loses_nothing_and_allocates_nothing_twice() {
    let dir = tempfile::tempdir().unwrap();
    run_kill_rounds(Server::new(dir.path(), "one", &[]), None, kill_count(10)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_killed_under_load_on_etcd_or_its_etcd_loses_nothing() {
    let etcd = Etcd::start().await;
    let args = Server::etcd_args(&etcd, "a-secret-of-our-own");
    let server = Server::new(&etcd.file("one"), "one", &args);
    run_kill_rounds(server, Some(etcd), kill_count(6)).await;
}

fn kill_count(default: usize) -> usize {
    std::env::var("SVCNET_STORE_KILLS").map_or(default, |count| count.parse().unwrap())
}
