//! An etcd of three members, one of which is cut off from the others: the API keeps working.
//!
//! Each member is in its own network namespace, with one link for clients and one for its peers. They are
//! nested in this test's namespaces, and end with them.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{PostParams, WatchEvent, WatchParams};
use serde_json::json;
use svcnet_poll::future::wait_until;

use crate::servers::load::{Load, WriteLog};
use crate::servers::process::Server;

const DIR: &str = "SVCNET_ISOLATED_DIR";
const MEMBERS: u8 = 3;

/// The address at which a member serves clients.
fn client_address(member: u8) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 9, 1, member), 2379))
}

fn client_url(member: u8) -> String {
    format!("http://{}", client_address(member))
}

fn peer_url(member: u8) -> String {
    format!("http://10.9.2.{member}:2380")
}

fn run(command: &str) {
    let status = Command::new("sh").args(["-ec", command]).status().unwrap();
    assert!(status.success(), "{command}");
}

/// Creates a member's namespace, and starts its etcd there.
fn start_member(dir: &Path, member: u8, initial_cluster: &str) -> Child {
    let name = format!("m{member}");
    run(&format!(
        "ip netns add {name}
         ip -n {name} link set lo up
         for net in 1 2; do
           ip link add {name}-$net type veth peer name eth$net netns {name}
           ip link set {name}-$net master br$net up
           ip -n {name} address add 10.9.$net.{member}/24 dev eth$net
           ip -n {name} link set eth$net up
         done"
    ));

    let client = client_url(member);
    let peer = peer_url(member);
    Command::new("ip")
        .args(["netns", "exec", &name, "etcd", "--name", &name])
        .arg("--data-dir")
        .arg(dir.join(&name))
        .args(["--listen-client-urls", &client])
        .args(["--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer])
        .args(["--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", initial_cluster])
        .args(["--logger", "zap", "--log-level", "error"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("etcd on the PATH (Debian: etcd-server)")
}

struct Members {
    children: Vec<Child>,
}

impl Drop for Members {
    fn drop(&mut self) {
        for child in &mut self.children {
            _ = child.kill();
            _ = child.wait();
        }
    }
}

impl Members {
    fn start(dir: &Path) -> Self {
        run("ip link set lo up
             for net in 1 2; do
               ip link add br$net type bridge
               ip link set br$net up
             done
             ip address add 10.9.1.254/24 dev br1");

        let cluster: Vec<String> = (1..=MEMBERS)
            .map(|member| format!("m{member}={}", peer_url(member)))
            .collect();
        let children = (1..=MEMBERS)
            .map(|member| start_member(dir, member, &cluster.join(",")))
            .collect();
        Self { children }
    }

    /// Whether a member has a leader and answers.
    fn is_healthy(member: u8) -> bool {
        let address = client_address(member);
        let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_secs(1)) else {
            return false;
        };

        let mut response = String::new();
        _ = stream.set_read_timeout(Some(Duration::from_secs(5)));
        _ = stream.write_all(b"GET /health HTTP/1.0\r\n\r\n");
        _ = stream.read_to_string(&mut response);
        response.contains(r#""health":"true""#)
    }

    /// Drops all peer traffic of a member, in both directions.
    fn cut(member: u8) {
        run(&format!("ip link set m{member}-2 nomaster"));
    }

    fn heal(member: u8) {
        run(&format!("ip link set m{member}-2 master br2"));
    }
}

/// The part that runs inside the namespaces; does nothing when run directly.
#[tokio::test(flavor = "multi_thread")]
async fn child_cuts_members_off() {
    let Some(dir) = std::env::var_os(DIR).map(PathBuf::from) else {
        return;
    };

    let _members = Members::start(&dir);
    for member in 1..=MEMBERS {
        wait_until("the members find each other", async || {
            Members::is_healthy(member)
        })
        .await;
    }

    let endpoints: Vec<String> = (1..=MEMBERS).map(client_url).collect();
    let args = [
        "--datastore-endpoint",
        &endpoints.join(","),
        "--token",
        "a-secret-of-our-own",
    ];
    let mut server = Server::new(&dir.join("one"), "one", &args.map(str::to_string));
    let client = server.start().await;

    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "default");
    let writes = Arc::new(WriteLog::default());
    let rounds = std::env::var("SVCNET_ETCD_CUTS").map_or(1, |count| count.parse().unwrap());
    for round in 0..rounds {
        // The server is connected to the first endpoint, and moves to the next one after each cut.
        let member = u8::try_from(round % usize::from(MEMBERS)).unwrap() + 1;
        let list = maps.list(&Default::default()).await.unwrap();
        let version = list.metadata.resource_version.unwrap();
        let mut watch = maps
            .watch(&WatchParams::default(), &version)
            .await
            .unwrap()
            .boxed();

        let load = Load::start(&client, &writes, &format!("r{round}"));
        writes.await_writes("writes are answered", 50).await;

        Members::cut(member);
        wait_until("the member notices that it is cut off", async || {
            !Members::is_healthy(member)
        })
        .await;
        writes
            .await_writes("writes are answered while a member is cut off", 50)
            .await;

        let name = format!("seen-{round}");
        let map: ConfigMap = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        wait_until("a write is accepted", async || {
            let created = maps.create(&PostParams::default(), &map).await;
            created.is_ok() || maps.get(&name).await.is_ok()
        })
        .await;

        loop {
            let event = watch.next().await.expect("the watch continues").unwrap();
            if let WatchEvent::Added(map) = event
                && map.metadata.name.as_ref() == Some(&name)
            {
                break;
            }
        }

        load.stop().await;
        writes.verify(&client).await;

        Members::heal(member);
        wait_until("the member is back", async || Members::is_healthy(member)).await;
        writes.clear(&client).await;
    }
    server.stop();
}

/// `test/soak` sets `SVCNET_ETCD_CUTS` to 30.
#[test]
fn slow_the_api_goes_on_while_a_member_of_its_etcd_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let script = "mount -t tmpfs tmpfs /run && \
                  exec \"$0\" --exact servers::isolated::child_cuts_members_off --nocapture";
    let output = Command::new("unshare")
        .args([
            "--net",
            "--mount",
            "--propagation",
            "private",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])
        .args(["sh", "-c", script])
        .arg(std::env::current_exe().unwrap())
        .env(DIR, dir.path())
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}
