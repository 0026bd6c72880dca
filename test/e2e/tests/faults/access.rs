//! The other commands that query agents, and their authorization.

use svcnet_e2e::{CommandOutput, Lab, binary};

use crate::faults::Observers;

const ROOT: u32 = 0;
const NOBODY: u32 = 65534;

pub(super) fn commands_agree(observers: &Observers<'_>) {
    for (arguments, expected) in [
        ("proxy services web --node n2", "web on n2 (here)"),
        ("proxy diff --node n3", "the kernel is up to date"),
        ("proxy ruleset --node n4", "comment \"default/web\""),
        ("status --node n4 -o json", "\"missingOperations\": 0"),
    ] {
        observers.expect_agreement(arguments, expected, |ran| ran.ok && ran.out.contains(expected));
    }

    let unknown = "no svcnet agent runs on n9";
    observers.expect_agreement("proxy diff --node n9", unknown, |ran| {
        !ran.ok && ran.err.contains(unknown)
    });

    let outside = observers.run_on("client", "status");
    assert!(outside.ok && outside.out.starts_with("NODE "), "{outside:?}");
    let outside = observers.run_on("client", "proxy diff");
    assert!(
        outside.err.contains("this host is not a node of the cluster"),
        "{outside:?}"
    );
}

/// The HTTP status that a local user gets from the operations port of n2.
fn status_for_user(lab: &Lab, uid: u32, path: &str) -> u16 {
    let script = format!(
        "setpriv --reuid {uid} curl -sS --noproxy '*' -o /dev/null -w '%{{http_code}}' \
         http://127.0.0.1:10249{path}"
    );
    lab.exec("n2", &["sh", "-c", &script]).out.parse().unwrap()
}

pub(crate) fn inspection_requires_authorization(lab: &Lab) {
    assert_eq!(status_for_user(lab, ROOT, "/inspect/connections"), 200);
    assert_eq!(status_for_user(lab, NOBODY, "/inspect/connections"), 403);
    assert_eq!(status_for_user(lab, NOBODY, "/status"), 200);

    let script = r#"
        config=$(mktemp); trap 'rm "$config"' EXIT
        "$1" token create --role viewer -o kubeconfig > "$config"
        "$@" --kubeconfig "$config""#;
    let binary = binary().to_string_lossy().into_owned();
    let as_viewer = |words: &[&str]| -> CommandOutput {
        lab.exec("client", &[&["sh", "-ec", script, "sh", &binary], words].concat())
    };

    let permission_error =
        "querying agents requires permission for pods/portforward in the namespace svcnet-system";
    let why = as_viewer(&["why", "visitor", "web:80", "--probe"]);
    let unchecked = format!("--  kernel    unchecked  the kernel of n3 was not checked: {permission_error}");
    assert!(
        why.ok && why.out.contains(&unchecked) && why.out.contains("--  probe     unchecked  skipped"),
        "{why:?}"
    );
    assert!(why.out.contains("\nverdict: unverified, "), "{why:?}");

    assert!(!as_viewer(&["why", "visitor", "web:80", "--strict"]).ok);

    let status = as_viewer(&["status"]);
    assert!(
        status.ok
            && status
                .out
                .contains(&format!("4 nodes not inspected: {permission_error}")),
        "{status:?}"
    );
}
