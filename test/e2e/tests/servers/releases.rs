//! Compatibility with earlier releases, recorded in test/releases: their data opens, their snapshots can be
//! restored, their tokens are accepted, their command lines are understood, and their resources are served.

mod backups;
mod extensions;
mod running;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::rbac::v1::PolicyRule;
use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_e2e::{CommandOutput, svcnet, wait_until};
use svcnet_runtime::{Scope, last_known};

use crate::servers::process::Server;

/// The directories of all releases.
fn releases() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../releases");
    let list = fs::read_to_string(folder.join("list.txt")).unwrap();
    let commits = list.lines().filter_map(|line| line.split(' ').next());
    let directories: Vec<_> = commits.map(|commit| folder.join(commit)).collect();
    assert!(!directories.is_empty());
    directories
}

fn unpack(archive: &Path, into: &Path) -> PathBuf {
    fs::create_dir_all(into).unwrap();
    let status = Command::new("tar")
        .arg("-xzf")
        .arg(archive)
        .arg("-C")
        .arg(into)
        .status();
    assert!(status.unwrap().success(), "{}", archive.display());
    into.join("data")
}

/// The release's objects, without the fields that `kubectl get` omits. The first releases have no
/// `more.json`.
fn objects(release: &Path) -> Vec<Value> {
    let mut files = vec![release.join("objects.json")];
    let more = release.join("more.json");
    if more.exists() {
        files.push(more);
    }

    let mut objects = Vec::new();
    for file in files {
        let mut list: Value = serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap();
        objects.append(list["items"].as_array_mut().unwrap());
    }
    objects
}

/// The name of a kind's resource.
fn plural(kind: &str) -> String {
    let singular = kind.to_lowercase();
    match singular.as_str() {
        "endpoints" => "endpoints".to_string(),
        "shelf" => "shelves".to_string(),
        name if name.ends_with('s') => format!("{name}es"),
        name => match name.strip_suffix('y') {
            Some(stem) if !stem.ends_with('a') => format!("{stem}ies"),
            _ => format!("{name}s"),
        },
    }
}

fn names_of_kind(release: &Path, kind: &str) -> BTreeSet<String> {
    objects(release)
        .iter()
        .filter(|object| object["kind"] == kind)
        .map(|object| object["metadata"]["name"].as_str().unwrap().to_string())
        .collect()
}

/// The object's API path.
fn path_of(object: &Value) -> String {
    let version = object["apiVersion"].as_str().unwrap();
    let root = if version == "v1" { "/api" } else { "/apis" };
    let plural = plural(object["kind"].as_str().unwrap());
    let name = object["metadata"]["name"].as_str().unwrap();

    match object["metadata"]["namespace"].as_str() {
        Some(namespace) => format!("{root}/{version}/namespaces/{namespace}/{plural}/{name}"),
        None => format!("{root}/{version}/{plural}/{name}"),
    }
}

/// Checks that the API serves every value that the sample records. An equal `resourceVersion` shows that an
/// object was not rewritten.
async fn compare(client: &kube::Client, expected: &[Value]) {
    for object in expected {
        let path = path_of(object);
        let request = http::Request::get(&path).body(Vec::new()).unwrap();
        let actual: Result<Value, _> = client.request(request).await;
        let actual = actual.unwrap_or_else(|error| panic!("{path}: {error}"));

        if object["metadata"]["labels"]["kubernetes.io/bootstrapping"] == "rbac-defaults" {
            // The server updates its built-in roles. They may be rearranged, but must grant what they did.
            assert_eq!(actual["metadata"]["uid"], object["metadata"]["uid"], "{path}");
            let lost: Vec<_> = permissions(object)
                .difference(&permissions(&actual))
                .filter(|permission| !exposed_bgp_passwords(object, permission))
                .cloned()
                .collect();
            assert!(lost.is_empty(), "{path} no longer grants {lost:?}");
        } else if path.ends_with("/kube-system/configmaps/svcnet-reserved-addresses") {
            // The server publishes its own address, which differs from that in the recorded lab.
            assert_eq!(actual["metadata"]["uid"], object["metadata"]["uid"], "{path}");
            let data = object["data"]
                .to_string()
                .replace("server=172.30.0.11 ", "server=127.0.0.1 ");
            assert_contains(&actual["data"], &serde_json::from_str(&data).unwrap(), &path);
        } else {
            assert_contains(&actual, object, &path);
        }
    }
}

/// Whether the permission let a role that may not read Secrets read the passwords in BGPPeers.
fn exposed_bgp_passwords(role: &Value, permission: &Permission) -> bool {
    let Permission::Resource { group, resource, .. } = permission else {
        return false;
    };

    let name = role["metadata"]["name"].as_str().unwrap();
    ["view", "svcnet:viewer", "svcnet:aggregate-to-view"].contains(&name)
        && group == "metallb.io"
        && ["bgppeers", "bgppeers/status"].contains(&resource.as_str())
}

fn assert_contains(actual: &Value, expected: &Value, path: &str) {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, field) in fields {
                assert_contains(&actual[name], field, &format!("{path} {name}"));
            }
        }
        (Value::Array(actual), Value::Array(expected)) if actual.len() == expected.len() => {
            for (index, (actual, expected)) in actual.iter().zip(expected).enumerate() {
                assert_contains(actual, expected, &format!("{path} {index}"));
            }
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Permission {
    Resource {
        verb: String,
        group: String,
        resource: String,
    },
    Url {
        verb: String,
        url: String,
    },
}

/// Each combination of verb, group and resource, or of verb and URL, that a role's rules name.
fn permissions(role: &Value) -> BTreeSet<Permission> {
    let mut permissions = BTreeSet::new();
    for rule in role.list("rules") {
        let rule: PolicyRule = serde_json::from_value(rule.clone()).unwrap();
        for verb in &rule.verbs {
            for url in rule.non_resource_urls.iter().flatten() {
                permissions.insert(Permission::Url {
                    verb: verb.clone(),
                    url: url.clone(),
                });
            }

            for group in rule.api_groups.iter().flatten() {
                for resource in rule.resources.iter().flatten() {
                    permissions.insert(Permission::Resource {
                        verb: verb.clone(),
                        group: group.clone(),
                        resource: resource.clone(),
                    });
                }
            }
        }
    }
    permissions
}

/// Runs kubectl as the administrator.
fn kubectl(server: &Server, args: &str) -> CommandOutput {
    let mut command = Command::new("kubectl");
    command.arg("--kubeconfig").arg(server.kubeconfig());
    command
        .arg("--cache-dir")
        .arg(server.data_dir().with_file_name("kubectl"));
    command.args(args.split(' ')).output().unwrap().into()
}

fn load_balancer_ip(server: &Server, service: &str) -> String {
    let path = "jsonpath={.status.loadBalancer.ingress[0].ip}";
    kubectl(server, &format!("get service {service} -o {path}")).out
}

/// Runs kubectl with the token in a file.
fn kubectl_with(server: &Server, token: &Path, args: &str) -> CommandOutput {
    let token = fs::read_to_string(token).unwrap();
    let mut command = Command::new("kubectl");
    command.args([
        "--kubeconfig",
        "/dev/null",
        "--server",
        &server.url(),
        "--token",
        token.trim(),
    ]);
    command
        .arg("--certificate-authority")
        .arg(server.data_dir().join("pki/ca.crt"));
    command
        .arg("--cache-dir")
        .arg(server.data_dir().with_file_name("kubectl"));
    command.args(args.split(' ')).output().unwrap().into()
}

/// The release's tokens have the rights that they had, and no more.
fn assert_tokens_work(server: &Server, release: &Path) {
    let viewer = release.join("viewer-token");
    let seen = kubectl_with(server, &viewer, "get services -A -o name");
    assert!(seen.text().contains("service/web"), "{seen:?}");
    let mut refused = vec![kubectl_with(server, &viewer, "delete service web")];

    let account = release.join("account-token");
    if account.exists() {
        // The account has one right through a Role, and one through a ClusterRole.
        assert_eq!(
            kubectl_with(server, &account, "-n shop get configmap settings -o name").text(),
            "configmap/settings"
        );
        assert_eq!(
            kubectl_with(server, &account, "get nodes -o name").text(),
            "node/n1\nnode/n2"
        );
        refused.extend(
            ["-n shop get secrets", "-n default get configmaps"]
                .map(|args| kubectl_with(server, &account, args)),
        );
    }

    for refused in refused {
        assert!(!refused.ok && refused.err.contains("Forbidden"), "{refused:?}");
    }
}

/// The words of a line of `kubectl api-resources`.
fn words(line: &str) -> BTreeSet<String> {
    // Older versions of kubectl print lists in brackets.
    line.split([' ', ',', '[', ']'])
        .filter(|word| !word.is_empty())
        .map(str::to_string)
        .collect()
}

/// Every line of `resources.txt`, which is `kubectl api-resources -o wide`, is served with at least its short
/// names, verbs and categories.
fn assert_resources_are_served(server: &Server, release: &Path) {
    let file = release.join("resources.txt");
    if !file.exists() {
        return;
    }

    let served = kubectl_with(
        server,
        &release.join("viewer-token"),
        "api-resources -o wide --no-headers",
    );
    let served: Vec<_> = served.text().lines().map(words).collect();
    for line in fs::read_to_string(file).unwrap().lines() {
        assert!(
            served.iter().any(|served| served.is_superset(&words(line))),
            "no longer served: {line}"
        );
    }
}

/// The part of an object that the data directory has too. The pods and agents stopped after the objects and
/// the snapshot were recorded, but before the server did.
fn unchanged_by_shutdown(object: &Value) -> Option<Value> {
    let mut object = object.clone();

    match object.text("kind") {
        "Endpoints" | "EndpointSlice" | "Pod" => return None,
        "DaemonSet" | "Deployment" | "Node" | "ReplicaSet" | "StatefulSet" => {
            object.as_object_mut().unwrap().remove("status");
            let metadata = object["metadata"].as_object_mut().unwrap();
            metadata.remove("resourceVersion");
            if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
                annotations.remove("svcnet.io/ingress-ports");
            }
        }
        _ => {}
    }
    Some(object)
}

fn api(dir: &Path) -> Server {
    Server::new(dir, "n1", &[]).without_controllers()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_each_release_is_opened_whole() {
    for release in releases() {
        let dir = tempfile::tempdir().unwrap();
        let expected = objects(&release);
        let data = unpack(&release.join("data-n1.tar.gz"), dir.path());

        // The server runs without controllers, which would change the objects because the nodes are down.
        let mut server = api(dir.path());
        let client = server.start().await;

        let persistent: Vec<_> = expected.iter().filter_map(unchanged_by_shutdown).collect();
        compare(&client, &persistent).await;
        extensions::assert_kept(&client, &release).await;
        assert_tokens_work(&server, &release);
        assert_resources_are_served(&server, &release);
        server.stop();

        // Repeat the checks with the snapshot, and the keys of the data directory.
        let data = data.display().to_string();
        let snapshot = release.join("snapshot").display().to_string();
        let restored = svcnet(&["store", "restore", &snapshot, "--force", "--data-dir", &data]);
        assert!(restored.text().contains("objects restored"), "{restored:?}");

        let client = server.start().await;
        compare(&client, &expected).await;
        extensions::assert_kept(&client, &release).await;
        assert_tokens_work(&server, &release);
    }
}

fn hex_digit(digit: u8) -> u8 {
    u8::try_from(char::from(digit).to_digit(16).unwrap()).unwrap()
}

/// Copies the snapshot with another namespace, of the same length, in place of MetalLB's, and corrects the
/// digest.
fn with_pools_elsewhere(snapshot: &Path, into: &Path) {
    let mut bytes = fs::read(snapshot).unwrap();
    bytes.truncate(bytes.len() - 32);

    let original = b"metallb-system";
    let replacement = b"metallb-tenant";
    for index in 0..bytes.len() - original.len() {
        if bytes[index..].starts_with(original) {
            bytes[index..index + original.len()].copy_from_slice(replacement);
        }
    }
    fs::write(into, &bytes).unwrap();

    let summed = Command::new("sha256sum").arg(into).output().unwrap();
    let digits = &summed.stdout[..64];
    bytes.extend(
        digits
            .chunks(2)
            .map(|pair| (hex_digit(pair[0]) << 4) | hex_digit(pair[1])),
    );
    fs::write(into, bytes).unwrap();
}

/// Earlier releases used pools from every namespace. Services keep those addresses, also while the pool is
/// moved.
#[tokio::test(flavor = "multi_thread")]
async fn pools_of_a_release_stay_in_use_where_they_are() {
    let release = releases()
        .into_iter()
        .find(|release| release.ends_with("b11d89b3"))
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let data = unpack(&release.join("data-n1.tar.gz"), dir.path());
    let snapshot = dir.path().join("snapshot");
    with_pools_elsewhere(&release.join("snapshot"), &snapshot);

    let data = data.display().to_string();
    let snapshot = snapshot.display().to_string();
    let restored = svcnet(&["store", "restore", &snapshot, "--force", "--data-dir", &data]);
    assert!(restored.ok, "{restored:?}");

    let mut server = Server::new(dir.path(), "n1", &[]);
    server.start().await;

    assert!(kubectl(&server, "create service loadbalancer later --tcp=80").ok);
    wait_until("a new Service has an address of the pool", || {
        load_balancer_ip(&server, "later") == "172.30.0.201"
    });
    wait_until("the pool reports how to move it", || {
        let described = kubectl(&server, "-n metallb-tenant describe ipaddresspool p");
        described.out.contains("WrongNamespace")
    });

    let manifest = dir.path().join("pool.yaml");
    let pool = "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\n\
                metadata: {name: p, namespace: metallb-system}\n\
                spec: {addresses: [172.30.0.200-172.30.0.220]}\n";
    fs::write(&manifest, pool).unwrap();
    let moved = kubectl(&server, &format!("create -f {}", manifest.display()));
    assert!(moved.ok, "{moved:?}");
    assert!(kubectl(&server, "-n metallb-tenant delete ipaddresspool p").ok);

    wait_until("the pool in its new place has both addresses", || {
        let path = "jsonpath={.status.assignedIPv4}";
        let assigned = kubectl(
            &server,
            &format!("-n metallb-system get ipaddresspool p -o {path}"),
        );
        assigned.out == "2"
    });
    assert_eq!(load_balancer_ip(&server, "web"), "172.30.0.200");
    assert_eq!(load_balancer_ip(&server, "later"), "172.30.0.201");
}

#[test]
fn the_data_of_a_node_of_each_release_is_opened() {
    for release in releases() {
        let dir = tempfile::tempdir().unwrap();
        let data = unpack(&release.join("data-n2.tar.gz"), dir.path());

        let services: Vec<Service> = last_known(&data.join("cache"), &Scope::default())
            .unwrap()
            .unwrap();
        let actual = services.into_iter().map(|service| service.metadata.name.unwrap());
        assert_eq!(
            actual.collect::<BTreeSet<_>>(),
            names_of_kind(&release, "Service")
        );

        let nodes: Vec<Node> = last_known(&data.join("cache"), &Scope::default())
            .unwrap()
            .unwrap();
        assert_eq!(nodes.len(), 2);
        svcnet_cni::ipam::Ipam::open(data.join("cni")).unwrap();
    }
}

#[test]
fn the_command_lines_of_each_release_are_understood() {
    for release in releases() {
        let text = fs::read_to_string(release.join("commands.txt")).unwrap();
        let mut commands: BTreeMap<Vec<&str>, Vec<&str>> = BTreeMap::new();
        for line in text.lines() {
            let (command, flags): (Vec<_>, Vec<_>) =
                line.split_whitespace().partition(|word| !word.starts_with('-'));
            commands.entry(command).or_default().extend(flags);
        }
        assert!(commands.len() > 20);

        for (command, flags) in commands {
            let help = svcnet(&[&command[..], &["--help"]].concat());
            let known: BTreeSet<&str> = help
                .text()
                .split(|c: char| !c.is_ascii_alphanumeric() && c != '-')
                .collect();
            // Flags may be accepted although the help no longer lists them.
            for flag in flags.into_iter().filter(|flag| !known.contains(flag)) {
                let value = format!("{flag}=x");
                let ran = svcnet(&[&command[..], &[&value, "--help"]].concat());
                assert!(
                    !ran.err.contains("unexpected argument"),
                    "{command:?} {flag}: {}",
                    ran.err
                );
            }
        }
    }
}
