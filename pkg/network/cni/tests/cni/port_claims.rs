//! The calls with which ADD and DEL claim and release host ports at the node's arbiter.

use std::thread;
use std::time::Duration;

use svcnet_model::node_addresses::Grants;
use svcnet_model::types::Protocol;
use svcnet_ports::{Arbiter, Claim, Config, Holder, Port, Reach, Role};
use svcnet_runtime::{Context, Health, Informers};
use tokio_util::sync::CancellationToken;

fn container() -> Vec<Claim> {
    let holder = Holder::Container("web".into());
    vec![Claim::new(holder, Reach::HostPort, [Port(8080, Protocol::Tcp)])]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_that_follows_its_own_release_is_decided() {
    let dir = tempfile::tempdir().unwrap();
    let unused_api = kube::Config::new("http://127.0.0.1:9".parse().unwrap());
    let client = kube::Client::try_from(unused_api).unwrap();
    let shutdown = CancellationToken::new();
    let context = Context {
        node_name: "n1".into(),
        informers: Informers::new(client.clone(), None, shutdown.clone()),
        client,
        health: Health::default(),
        shutdown,
        data_dir: dir.path().join("data"),
        run_dir: dir.path().join("run"),
    };
    let arbiter = Arbiter::start(Config::new(Role::AgentProcess, &[Role::Cni]), &context);
    arbiter.claim_blocking(Role::Cni, container());

    // Some of these delays end while the release is being decided.
    for delay in (0..100).map(|step| Duration::from_micros(step * 50)) {
        arbiter.submit(Role::Cni, Vec::new(), &Grants::new());
        thread::sleep(delay);
        arbiter.claim_blocking(Role::Cni, container());

        thread::sleep(Duration::from_millis(10));
        assert!(arbiter.ledger().has_claims(Role::Cni, &container()), "{delay:?}");
    }
}
