//! The client against the publisher.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::sync::Arc;

use axum::response::Response;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use svcnet_api::Reason;
use svcnet_join::install::{PATH, Privilege, Request};
use tokio::net::TcpListener;

use super::bundles::bundle;
use super::mock::Mock;
use super::{Host, list_tree};
use crate::Component::{Containerd, Kubectl, Kubelet, Runc};
use crate::publish::Catalog;
use crate::{Architecture, Component, Publisher, Server};

/// The publisher of a host whose own programs are in `bin`.
pub(super) fn publisher(host: &Host, has_kubelet: bool) -> Publisher {
    let mut catalog = Catalog::of_host(host.path("releases"), false);
    catalog.running_binary = host.path("svcnet");
    catalog.installed = host.directory.clone();
    catalog.search_path = vec![host.path("bin")];
    for name in ["releases", "bin"] {
        fs::create_dir_all(host.path(name)).unwrap();
    }

    let flags = ["--overlay", "wireguard"].map(str::to_string).into();
    Publisher::with_catalog(catalog, flags, Box::new(move || has_kubelet))
}

pub(super) fn request(path: &str) -> Request {
    Request::new(
        path,
        "n2",
        "[fd00::1]:6443".parse().unwrap(),
        "a+b/c=".to_string(),
    )
}

async fn respond(
    publisher: Arc<Publisher>,
    privilege: Privilege,
    received: http::Request<Incoming>,
) -> Result<Response, http::Error> {
    let mut request = request(received.uri().path().trim_start_matches(PATH));
    request.privilege = privilege;
    request.range = received
        .headers()
        .get("range")
        .map(|range| range.to_str().unwrap().to_string());
    publisher.respond(request).await.or_else(|error| {
        http::Response::builder()
            .status(error.reason.code())
            .body(error.to_status().to_string().into())
    })
}

pub(super) async fn serve(host: &Host, has_kubelet: bool) -> Server {
    serve_to(Privilege::Agent, publisher(host, has_kubelet)).await
}

pub(super) async fn serve_to(privilege: Privilege, publisher: Publisher) -> Server {
    let publisher = Arc::new(publisher);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let publisher = publisher.clone();
            let service =
                hyper::service::service_fn(move |received| respond(publisher.clone(), privilege, received));
            let builder = hyper::server::conn::http1::Builder::new();
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    });

    client(&url).await
}

pub(super) async fn client(url: &str) -> Server {
    let kubeconfig = tempfile::NamedTempFile::new().unwrap();
    let text = format!(
        "{{current-context: c, clusters: [{{name: c, cluster: {{server: '{url}'}}}}], \
         contexts: [{{name: c, context: {{cluster: c, user: u}}}}], users: [{{name: u, user: {{}}}}]}}"
    );
    fs::write(&kubeconfig, text).unwrap();
    Server::with_kubeconfig(kubeconfig.path()).await.unwrap()
}

#[tokio::test]
async fn an_agent_gets_the_servers_set_then_its_bundle() {
    let server_host = Host::new();
    server_host
        .install(&Mock::mirror("1.0.0").await.sources(), &[Kubelet, Containerd])
        .await
        .unwrap();
    let offline = Mock::start().await;
    let sources = offline.sources().with_server(serve(&server_host, true).await);
    let agent = Host::new();

    let name = crate::bundle::file_name(Architecture::host().unwrap());
    let path = server_host.path("releases").join(name);
    agent
        .assert_install_fails(
            &sources,
            &["cannot obtain runc, kubectl", &path.display().to_string()],
        )
        .await;

    fs::write(&path, "half").unwrap();
    agent
        .assert_install_fails(&sources, &[&path.display().to_string(), "truncated"])
        .await;

    fs::write(&path, bundle("2.0.0").await).unwrap();
    let set = agent.install(&sources, &Component::ALL).await.unwrap();
    assert_eq!(set.version(Kubelet), Some("1.0.0"));
    assert_eq!(set.version(Runc), Some("2.0.0"));
    assert_eq!(list_tree(set.path()).len(), 7);
    assert_eq!(agent.expect_keep(&sources, &Component::ALL).await, None);

    // Without its server, only a complete set will do.
    let unreachable = offline.sources().with_server(client("http://127.0.0.1:9").await);
    let warning = agent.expect_keep(&unreachable, &Component::ALL).await.unwrap();
    assert!(warning.contains("cannot connect"), "{warning}");
    Host::new()
        .assert_install_fails(&unreachable, &["cannot connect"])
        .await;

    fs::write(
        server_host.directory.program("kubelet").unwrap(),
        super::program("kubelet", "6.6.6"),
    )
    .unwrap();
    Host::new()
        .assert_install_fails(&sources, &["kubelet from the server does not match its checksum"])
        .await;
}

#[tokio::test]
async fn a_server_with_a_kubelet_offers_the_hosts_real_programs() {
    let server_host = Host::new();
    let with_kubelet = serve(&server_host, true).await;
    fs::copy("/bin/true", server_host.path("bin/runc")).unwrap();
    fs::write(
        server_host.path("bin/kubelet"),
        super::program("wrapper", "1.0.0"),
    )
    .unwrap();
    symlink(server_host.path("bin/runc"), server_host.path("bin/kubectl")).unwrap();

    let mirror = Mock::mirror("3.0.0").await;
    let sources = mirror.sources().with_server(with_kubelet);
    let set = Host::new().install(&sources, &Component::ALL).await.unwrap();
    assert_ne!(set.version(Runc), Some("3.0.0"));
    assert_eq!(set.version(Kubelet), Some("3.0.0"));
    assert_eq!(set.version(Kubectl), Some("3.0.0"));

    // Servers without a kubelet, and those of earlier versions, leave everything to upstream.
    for server in [serve(&server_host, false).await, client(&mirror.url).await] {
        let set = Host::new()
            .install(&mirror.sources().with_server(server), &[Runc])
            .await
            .unwrap();
        assert_eq!(set.version(Runc), Some("3.0.0"));
    }
}

#[tokio::test]
async fn binaries_are_verified_and_other_builds_come_from_the_folder() {
    let server_host = Host::new();
    let server = serve(&server_host, false).await;
    let agent = Host::new();
    let target = agent.path("svcnet");
    let content = vec![7; 1 << 20];
    fs::write(server_host.path("svcnet"), &content).unwrap();

    let offer = server.binary(false).await.unwrap();
    assert_eq!(offer.version(), env!("CARGO_PKG_VERSION"));
    server.download_binary(&offer, &target).await.unwrap();
    assert_eq!(fs::metadata(&target).unwrap().mode() & 0o777, 0o755);

    let folder = server_host.path("releases");
    let error = format!("{:#}", server.binary(true).await.unwrap_err());
    assert!(
        error.contains(&format!("to {}/ on the server", folder.display())),
        "{error}"
    );

    let name = format!("svcnet-core-{}", Architecture::host().unwrap());
    fs::write(folder.join(&name), "core").unwrap();
    let offer = server.binary(true).await.unwrap();
    fs::write(folder.join("SHA256SUMS"), format!("{}  {name}\n", offer.sha256())).unwrap();
    fs::write(folder.join(&name), "cor").unwrap();

    let error = format!("{:#}", server.download_binary(&offer, &target).await.unwrap_err());
    assert!(error.contains("does not match its checksum"), "{error}");
    let error = format!("{:#}", server.binary(true).await.unwrap_err());
    assert!(error.contains("does not match SHA256SUMS"), "{error}");

    assert!(fs::read(&target).unwrap() == content);
    assert_eq!(list_tree(agent.root.path()), [target].into());
}

#[tokio::test]
async fn requests_cannot_name_other_files() {
    let server_host = Host::new();
    let publisher = Arc::new(publisher(&server_host, true));
    fs::write(server_host.path("releases/other"), "other").unwrap();
    fs::copy("/bin/true", server_host.path("bin/true")).unwrap();
    let architecture = Architecture::host().unwrap();

    for path in [
        "binaries/other/content",
        "binaries/../releases/other/content",
        &format!("runtime/{architecture}/programs/true"),
        &format!("runtime/{architecture}/programs/../releases/other"),
        "runtime/../bundle",
    ] {
        let error = publisher.clone().respond(request(path)).await.unwrap_err();
        assert_eq!(error.reason, Reason::NotFound, "{path}");
    }
}

#[tokio::test]
async fn the_command_and_the_script_name_the_right_servers() {
    let server_host = Host::new();
    let command = serve(&server_host, true)
        .await
        .join_command("K10ab::c.d", Some("n2"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        command,
        "(echo oauth2-bearer=K10ab::c.d | curl -fsSk -K- -m60 --noproxy '*' --pinnedpubkey sha256//a+b/c= \
         'https://[fd00::1]:6443/svcnet/v1/install/script' || echo 'echo \"Not installed. After error 401 or \
         90, create a new token.\" >&2; exit 1') | sh -s -- --with-kubelet --overlay wireguard --node-name n2"
    );

    let old_server = client(&Mock::start().await.url).await;
    assert_eq!(old_server.join_command("K10ab::c.d", None).await.unwrap(), None);

    let publisher = Arc::new(publisher(&server_host, true));
    let error = publisher.clone().respond(request("script")).await.unwrap_err();
    assert_eq!(error.reason, Reason::Forbidden);

    for (authority, servers) in [
        (
            "[fd00::1]:6443",
            "'https://[fd00::1]:6443,https://[fd00::2]:6443'",
        ),
        ("nat.test:16443", "https://nat.test:16443"),
    ] {
        let mut request = request("script");
        request.token = Some("K10ab::c.d".to_string());
        request.authority = Some(authority.to_string());
        request.servers.push("[fd00::2]:6443".parse().unwrap());

        let body = publisher.clone().respond(request).await.unwrap().into_body();
        let script = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
        assert!(script.contains("JOIN_ROLE=agent\n"), "{script}");
        assert!(script.contains(&format!("JOIN_SERVERS={servers}\n")), "{script}");
        assert!(script.contains(&format!("https://{authority}{PATH}")), "{script}");
    }
}
