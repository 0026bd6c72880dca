//! Server-side apply with the oldest and the newest kubectl of this machine.

use std::os::unix::fs::PermissionsExt as _;

use serde_json::Value;

use crate::harness::{TestServer, kubectls, text};
use crate::managed::{Owner, owners};

const WEB: &str = "
apiVersion: v1
kind: Service
metadata: {name: web, labels: {tier: front}}
spec:
  clusterIP: 10.96.7.7
  selector: {app: web}
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: admin, port: 81, targetPort: 8081}
";

const SERVER_SIDE: [&str; 4] = ["apply", "--server-side", "-f", "-"];

async fn start_with_kubectl(program: &std::path::Path) -> TestServer {
    let mut server = TestServer::start().await;
    server.program = program.to_path_buf();
    println!("{}", server.kubectl(&["version", "--client"]).await);
    server
}

async fn get_service(server: &TestServer) -> Value {
    server.get("/api/v1/namespaces/default/services/web").await.body
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_on_the_server_conflicts_and_edits() {
    for program in kubectls() {
        let server = start_with_kubectl(&program).await;
        let output = server.kubectl_with_stdin(&SERVER_SIDE, WEB).await;
        assert_eq!(output.trim(), "service/web serverside-applied");

        let first = get_service(&server).await;
        assert_eq!(owners(&first), [Owner::apply("kubectl")]);

        server.kubectl_with_stdin(&SERVER_SIDE, WEB).await;
        assert_eq!(
            get_service(&server).await,
            first,
            "applied again, nothing is written"
        );

        let editor = server.path("editor");
        std::fs::write(
            &editor,
            "#!/bin/sh\nexec sed -i 's/targetPort: 8080/targetPort: 7070/' \"$1\"\n",
        )
        .unwrap();
        std::fs::set_permissions(&editor, std::fs::Permissions::from_mode(0o755)).unwrap();

        server.kubectl(&["edit", "svc", "web"]).await;
        assert_eq!(
            owners(&get_service(&server).await),
            [Owner::apply("kubectl"), Owner::update("kubectl-edit")]
        );

        let refused = server.kubectl_error(&SERVER_SIDE, WEB).await;
        assert!(
            refused.starts_with(
                "error: Apply failed with 1 conflict: conflict with \"kubectl-edit\" using v1: \
                 .spec.ports[port=80,protocol=\"TCP\"].targetPort\n"
            ),
            "{refused}"
        );

        let diff = server
            .kubectl_output(&["diff", "--server-side", "--force-conflicts", "-f", "-"], WEB)
            .await;
        assert_eq!(diff.status.code(), Some(1), "{}", text(&diff.stderr));
        assert!(
            text(&diff.stdout).contains("+    targetPort: 8080"),
            "{}",
            text(&diff.stdout)
        );

        let forced = ["apply", "--server-side", "--force-conflicts", "-f", "-"];
        server.kubectl_with_stdin(&forced, WEB).await;
        let after_force = get_service(&server).await;
        assert_eq!(owners(&after_force), [Owner::apply("kubectl")]);
        assert_eq!(after_force["spec"]["ports"][0]["targetPort"], 8080);

        // Omitted fields are removed, unless another manager applies them.
        let label_manifest = "apiVersion: v1\nkind: Service\nmetadata: {name: web, labels: {mine: x}}\n";
        let other = ["apply", "--server-side", "--field-manager=other", "-f", "-"];
        server.kubectl_with_stdin(&other, label_manifest).await;
        let reduced = WEB
            .replace("  - {name: admin, port: 81, targetPort: 8081}\n", "")
            .replace("tier: front", "tier: back");
        server.kubectl_with_stdin(&SERVER_SIDE, &reduced).await;

        let current = get_service(&server).await;
        assert_eq!(current["spec"]["ports"].as_array().unwrap().len(), 1);
        assert_eq!(
            current["metadata"]["labels"],
            serde_json::json!({"tier": "back", "mine": "x"})
        );

        let dry_run = ["apply", "--server-side", "--dry-run=server", "-f", "-"];
        let output = server.kubectl_with_stdin(&dry_run, WEB).await;
        assert_eq!(output.trim(), "service/web serverside-applied (server dry run)");
        assert_eq!(get_service(&server).await, current);

        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn from_client_side_apply_to_server_side_and_back() {
    for program in kubectls() {
        let server = start_with_kubectl(&program).await;
        let client_side = ["apply", "-f", "-"];
        server.kubectl_with_stdin(&client_side, WEB).await;
        assert_eq!(
            owners(&get_service(&server).await),
            [Owner::update("kubectl-client-side-apply")]
        );

        let changed = WEB.replace("8080", "8082");
        server.kubectl_with_stdin(&SERVER_SIDE, &changed).await;
        let migrated = get_service(&server).await;
        assert_eq!(migrated["spec"]["ports"][0]["targetPort"], 8082);

        let last_applied =
            migrated["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"]
                .as_str()
                .unwrap();
        assert!(
            last_applied.contains("8082"),
            "the annotation is kept up: {last_applied}"
        );

        // Fields that only client-side apply owned can be removed.
        let reduced = changed.replace(", labels: {tier: front}", "");
        server.kubectl_with_stdin(&SERVER_SIDE, &reduced).await;
        let pruned = get_service(&server).await;
        if owners(&pruned).contains(&Owner::apply("kubectl-last-applied")) {
            assert_eq!(pruned["metadata"].get("labels"), None, "{pruned:#}");
        }

        let output = server
            .kubectl_with_stdin(&client_side, &reduced.replace("8082", "8083"))
            .await;
        assert_eq!(output.trim(), "service/web configured");
        assert_eq!(get_service(&server).await["spec"]["ports"][0]["targetPort"], 8083);

        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_reach_the_users_of_kubectl() {
    for program in kubectls() {
        let server = start_with_kubectl(&program).await;
        let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: p}\n\
                   spec: {nodeName: n1, containers: [{name: c, image: i}]}\n";
        server.kubectl_with_stdin(&["apply", "-f", "-"], pod).await;
        let node = serde_json::json!({
            "metadata": {"name": "n1"},
            "status": {"nodeInfo": {"kubeletVersion": "v1.33.0+svcnet"}},
        });
        assert_eq!(server.post("/api/v1/nodes", &node).await.code, 201);

        for (args, expected) in [
            (
                vec!["logs", "p"],
                "node n1 has no kubelet, which this request requires: use the node's container runtime \
                 (crictl logs)",
            ),
            (
                vec!["exec", "p", "--", "true"],
                "node n1 has no kubelet, which this request requires: use the node's container runtime \
                 (crictl exec)",
            ),
            (vec!["top", "nodes"], "metrics not available yet"),
        ] {
            let refused = server.kubectl_error(&args, "").await;
            println!("{args:?}: {refused}");
            assert!(refused.contains(expected), "{args:?}: {refused}");
        }

        server
            .kubectl(&["delete", "pod", "p", "--force", "--grace-period=0"])
            .await;

        server.stop().await;
    }
}
