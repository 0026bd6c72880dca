//! The sources of etcd, and the endpoints for further servers.

use std::fs;
use std::sync::Arc;

use futures::FutureExt as _;
use http_body_util::BodyExt as _;
use svcnet_api::Reason;
use svcnet_join::install::Privilege;
use tar::EntryType;

use super::bundles::bundle;
use super::mock::Mock;
use super::servers::{client, publisher, request, serve, serve_to};
use super::{Host, archive, list_tree, program};
use crate::Component::{Etcd, Runc};
use crate::checksum::Fingerprint;
use crate::manifest::{Manifest, Release};
use crate::{Architecture, Component, EtcdVersion, ManagedEtcd, Offer, Publisher, Sources};

fn versions(text: &str) -> Vec<EtcdVersion> {
    vec![text.parse().unwrap()]
}

/// Adds a bundle with only these components, which have one program each.
fn with_bundle(sources: Sources, host: &Host, components: &[(Component, &str)]) -> Sources {
    let mut manifest = Manifest::new(Architecture::host().unwrap());
    let mut programs = Vec::new();
    for &(component, version) in components {
        let content = program(component.name(), version);
        let release = Release {
            version: Some(version.to_string()),
            pinned: None,
            programs: [(component.to_string(), Fingerprint::read(&content[..]).unwrap())].into(),
        };
        manifest.insert(component, release);
        programs.push((component.name(), content));
    }

    let json = serde_json::to_vec(&manifest).unwrap();
    let mut entries = vec![("manifest.json", EntryType::Regular, &json[..])];
    for (name, content) in &programs {
        entries.push((*name, EntryType::Regular, &content[..]));
    }

    let path = host.path("bundle.tar.gz");
    fs::write(&path, archive(&entries)).unwrap();
    sources.with_bundle(path)
}

fn publisher_with_etcd(host: &Host) -> Publisher {
    fs::write(host.path("token"), "K10ab::server:c\n").unwrap();
    let mut etcd = ManagedEtcd::new(host.root.path(), || {
        std::future::ready(vec!["3.4.23".to_string(), String::new()]).boxed()
    });
    etcd.flags = vec!["--snapshot-schedule=0 * * * *".to_string()];
    publisher(host, true).with_etcd(etcd)
}

#[tokio::test]
async fn only_a_host_that_asks_for_etcd_keeps_it() {
    let host = Host::new();
    let path = host.path("bundle.tar.gz");
    fs::write(&path, bundle("1.0.0").await).unwrap();
    let sources = Mock::start().await.sources().with_bundle(path);

    let single = host.install(&sources, &[Runc]).await.unwrap();
    assert_eq!(list_tree(single.path()).len(), 2);

    let offer = host.offer(&sources, &[Runc, Etcd]).await.unwrap();
    assert!(offer.fetches(Etcd));
    assert!(!offer.fetches(Runc));
    let member = host.install(&sources, &[Runc, Etcd]).await.unwrap();
    assert_eq!(member.version(Etcd), Some(Etcd.pinned_version()));
    assert!(host.directory.program("etcd").is_some());

    host.install(&sources, &[Runc]).await.unwrap();
    assert_eq!(host.directory.program("etcd"), None);
}

#[tokio::test]
async fn a_bundle_without_etcd_leaves_it_to_the_next_source() {
    let host = Host::new();
    let offline = with_bundle(Mock::start().await.sources(), &host, &[(Runc, "2.0.0")]);
    let error = format!("{:#}", host.choose(&offline, &[Runc, Etcd]).await.unwrap_err());
    assert!(error.contains("the bundle has no usable etcd"), "{error}");

    // A server of an earlier release offers no etcd either.
    let mirror = Mock::mirror("1.0.0").await;
    let online = with_bundle(mirror.sources(), &host, &[(Runc, "2.0.0")]);
    let online = online.with_server(serve(&Host::new(), true).await);
    let set = host.install(&online, &[Runc, Etcd]).await.unwrap();
    assert_eq!(set.version(Runc), Some("2.0.0"));
    assert_eq!(set.version(Etcd), Some(Etcd.pinned_version()));
    assert_eq!(host.expect_keep(&offline, &[Runc, Etcd]).await, None);

    let server_host = Host::new();
    let server = serve(&server_host, false).await;
    let name = crate::bundle::file_name(Architecture::host().unwrap());
    fs::write(server_host.path("releases").join(name), bundle("1.0.0").await).unwrap();

    let both = offline.with_server(server);
    let set = Host::new().install(&both, &[Runc, Etcd]).await.unwrap();
    assert_eq!(set.version(Runc), Some("2.0.0"));
    assert_eq!(set.version(Etcd), Some(Etcd.pinned_version()));
}

#[tokio::test]
async fn a_joining_server_skips_the_versions_that_its_cluster_refuses() {
    let mirror = Mock::mirror("1.0.0").await;
    let server_host = Host::new();
    let old = with_bundle(mirror.sources(), &server_host, &[(Etcd, "3.4.23")]);
    server_host.install(&old, &[Etcd]).await.unwrap();

    let host = Host::new();
    let sources = with_bundle(mirror.sources(), &host, &[(Etcd, "3.6.0")]);
    let sources = sources.with_etcd_members(versions("3.4.23"));
    let error = format!("{:#}", host.choose(&sources, &[Etcd]).await.unwrap_err());
    assert!(error.contains("one minor version at a time"), "{error}");

    let sources = sources.with_server(serve(&server_host, false).await);
    let set = host.install(&sources, &[Etcd]).await.unwrap();
    assert_eq!(set.version(Etcd), Some("3.4.23"));
}

#[tokio::test]
async fn an_upgrade_keeps_an_etcd_that_may_not_be_replaced() {
    let host = Host::new();
    let mirror = Mock::mirror("1.0.0").await;
    let first = with_bundle(mirror.sources(), &host, &[(Runc, "1.0.0"), (Etcd, "3.4.23")]);
    let set = host.install(&first, &[Runc, Etcd]).await.unwrap();

    // An earlier svcnet has pinned that etcd.
    let manifest = set.path().join("manifest.json");
    let text = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, text.replace(Etcd.pinned_version(), "3.4.23")).unwrap();
    let member = mirror.sources().with_etcd_members(versions("3.4.23"));
    host.expect_keep(&member, &[Runc, Etcd]).await;

    let next = with_bundle(member, &host, &[(Runc, "2.0.0"), (Etcd, "3.5.30")]);
    let held = next.clone().with_etcd_hold("a member has failed".to_string());
    let set = host.install(&held, &[Runc, Etcd]).await.unwrap();
    assert_eq!(set.version(Runc), Some("2.0.0"));
    assert_eq!(set.version(Etcd), Some("3.4.23"));

    let set = host.install(&next, &[Runc, Etcd]).await.unwrap();
    assert_eq!(set.version(Etcd), Some("3.5.30"));
}

#[tokio::test]
async fn an_earlier_runtime_is_combined_with_a_later_etcd() {
    let host = Host::new();
    let mirror = Mock::mirror("1.0.0").await;
    let earlier = host.install(&mirror.sources(), &[Runc]).await.unwrap();
    let sources = with_bundle(mirror.sources(), &host, &[(Runc, "2.0.0")]);
    let later = host.install(&sources, &[Runc, Etcd]).await.unwrap();

    for (runtime, runc) in [(Some(&earlier), Some("1.0.0")), (None, None)] {
        let offer = Offer::combine(runtime, &later).unwrap();
        let id = offer.stage(&host.directory).await.unwrap();
        let set = host.directory.set(&id).unwrap();
        assert_eq!(set.version(Runc), runc);
        assert_eq!(set.digest(Etcd), later.digest(Etcd));
    }
}

#[tokio::test]
async fn the_etcd_of_a_host_is_offered_only_if_svcnet_runs_it() {
    let server_host = Host::new();
    let single = serve(&server_host, true).await;
    let member = serve_to(Privilege::Server, publisher_with_etcd(&server_host)).await;
    fs::copy("/bin/true", server_host.path("bin/etcd")).unwrap();
    let offline = Mock::start().await.sources();

    let sources = offline.clone().with_server(single);
    assert!(Host::new().choose(&sources, &[Etcd]).await.is_err());

    let sources = offline.with_server(member);
    Host::new().install(&sources, &[Etcd]).await.unwrap();
}

#[tokio::test]
async fn each_endpoint_for_servers_needs_its_privilege() {
    let host = Host::new();
    let publisher = Arc::new(publisher_with_etcd(&host));

    for (privilege, path, expected) in [
        (Privilege::Agent, "server", Some(Reason::Forbidden)),
        (Privilege::Agent, "server/token", Some(Reason::Forbidden)),
        (Privilege::Agent, "server/script", Some(Reason::Forbidden)),
        (Privilege::Server, "server", None),
        (Privilege::Server, "server/token", Some(Reason::Forbidden)),
        (Privilege::Server, "server/script", None),
        (Privilege::Administrator, "server", None),
        (Privilege::Administrator, "server/token", None),
        (Privilege::Administrator, "server/script", Some(Reason::Forbidden)),
    ] {
        let mut request = request(path);
        request.privilege = privilege;
        request.token = Some("K10ab::server:c".to_string());

        let response = publisher.clone().respond(request).await;

        let refusal = response.err().map(|error| error.reason);
        assert_eq!(refusal, expected, "{privilege:?} {path}");
    }
}

#[tokio::test]
async fn the_line_for_a_server_has_the_shared_settings() {
    let host = Host::new();
    let server = serve_to(Privilege::Administrator, publisher_with_etcd(&host)).await;
    let offer = server.server_offer().await.unwrap();
    assert_eq!(offer.settings(), [("snapshot-schedule", "0 * * * *")]);
    assert_eq!(offer.etcd_versions(), versions("3.4.23"));

    let token = server.server_token().await.unwrap();
    let line = offer.join_command(&token, Some("s2"));
    assert!(
        line.starts_with("(echo oauth2-bearer=K10ab::server:c | curl "),
        "{line}"
    );
    assert!(line.contains("/svcnet/v1/install/server/script'"), "{line}");
    assert!(
        line.ends_with("| sh -s -- --with-kubelet '--snapshot-schedule=0 * * * *' --node-name s2"),
        "{line}"
    );

    let mut request = request("server/script");
    request.privilege = Privilege::Server;
    request.token = Some(token);
    request.servers = vec!["[fd00::9]:6443".parse().unwrap()];

    let response = Arc::new(publisher_with_etcd(&host))
        .respond(request)
        .await
        .unwrap();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let script = String::from_utf8_lossy(&body);
    assert!(
        script.contains("JOIN_ROLE=server\nJOIN_SERVERS='https://[fd00::1]:6443'\n"),
        "{script}"
    );
}

#[tokio::test]
async fn a_server_without_managed_etcd_explains_the_remedy() {
    let host = Host::new();
    let single = serve_to(Privilege::Administrator, publisher(&host, true)).await;
    let old = client(&Mock::start().await.url).await;

    for (server, remedy) in [(single, "--cluster-init"), (old, "upgrade the server")] {
        let error = format!("{:#}", server.server_offer().await.unwrap_err());
        assert!(error.contains(remedy), "{error}");
    }
}
