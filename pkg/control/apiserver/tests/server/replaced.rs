//! The manifests of components that svcnet replaces.

use std::sync::Arc;

use serde_json::{Value, json};
use svcnet_apiserver::ApiServer;
use svcnet_poll::future::wait_until;
use tokio_util::sync::CancellationToken;

use crate::harness::{TestServer, config};

const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/metallb-system/deployments/controller";
const DAEMON_SET: &str = "/apis/apps/v1/namespaces/metallb-system/daemonsets/speaker";
const CLASSES: &str = "/apis/storage.k8s.io/v1/storageclasses";

const METALLB: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: metallb-system}
spec:
  replicas: 2
  selector: {matchLabels: {component: controller}}
  template:
    metadata: {labels: {component: controller}}
    spec: {containers: [{name: main, image: 'quay.io/metallb/controller:v1'}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: speaker, namespace: metallb-system}
spec:
  selector: {matchLabels: {component: speaker}}
  template:
    metadata: {labels: {component: speaker}}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      containers: [{name: main, image: 'quay.io/metallb/speaker:v1'}]
";

const CERTIFICATE_JOB: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: ingress-nginx}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: create
  namespace: ingress-nginx
  labels: {app.kubernetes.io/name: ingress-nginx, app.kubernetes.io/instance: ingress-nginx}
spec:
  ttlSecondsAfterFinished: 0
  template:
    spec:
      restartPolicy: OnFailure
      containers: [{name: main, image: 'registry.k8s.io/ingress-nginx/kube-webhook-certgen:v1'}]
";

const CLASS: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local-path}
provisioner: rancher.io/local-path
volumeBindingMode: WaitForFirstConsumer
reclaimPolicy: Delete
";

const CLIENT_SIDE: &[&str] = &["apply", "-f-"];
const SERVER_SIDE: &[&str] = &["apply", "--server-side", "-f-"];

/// Returns the warnings.
async fn kubectl_warnings(server: &TestServer, command: &[&str], manifest: &str) -> String {
    let output = server.kubectl_output(command, manifest).await;
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{command:?}: {errors}");
    errors
}

async fn controller_replicas(server: &TestServer) -> Value {
    server.get(DEPLOYMENT).await.body["spec"]["replicas"].take()
}

async fn speaker_selector(server: &TestServer) -> Value {
    server.get(DAEMON_SET).await.body["spec"]["template"]["spec"]["nodeSelector"].take()
}

/// Checks that both workloads of MetalLB run the pods that their manifest asks for.
async fn assert_metallb_runs(server: &TestServer) {
    assert_eq!(controller_replicas(server).await, 2);
    assert_eq!(
        speaker_selector(server).await,
        json!({"kubernetes.io/os": "linux"})
    );
}

async fn class(server: &TestServer) -> Value {
    server.get(&format!("{CLASSES}/local-path")).await.body
}

/// Creates the built-in class, as the volume controller does.
async fn create_class(server: &TestServer) -> u16 {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local-path"},
        "provisioner": "svcnet.io/local-path",
        "volumeBindingMode": "WaitForFirstConsumer",
    });
    server.post(CLASSES, &class).await.code
}

/// Restarts the server with disabled components, until `check` returns.
async fn with_disabled(
    server: TestServer,
    components: &[&str],
    check: impl AsyncFnOnce(&TestServer),
) -> TestServer {
    // This value only serves as a client.
    let mut client = TestServer::start().await;

    let dir = server.stop().await;
    let restarted = ApiServer::start(config(dir.path()))
        .await
        .unwrap()
        .with_disabled(components);
    client.plain_url = format!("http://{}", restarted.plain_address().unwrap());
    client.kubeconfig = restarted.admin_kubeconfig().to_path_buf();

    let shutdown = CancellationToken::new();
    let task = tokio::spawn(restarted.run(shutdown.clone()));
    check(&client).await;

    shutdown.cancel();
    task.await.unwrap().unwrap();
    TestServer::start_with(Arc::clone(&dir), Vec::new()).await
}

#[tokio::test]
async fn workloads_run_no_pods_however_often_they_are_applied() {
    for (first, second) in [(CLIENT_SIDE, SERVER_SIDE), (SERVER_SIDE, CLIENT_SIDE)] {
        let server = TestServer::start().await;
        for command in [first, first, second, first] {
            let warnings = kubectl_warnings(&server, command, METALLB).await;
            assert!(warnings.contains("MetalLB runs no pods"), "{warnings}");
            assert!(warnings.contains("--disable loadbalancer"), "{warnings}");

            assert_eq!(controller_replicas(&server).await, 0);
            assert_eq!(speaker_selector(&server).await["svcnet.io/replaced-by"], "svcnet");

            kubectl_warnings(&server, command, CERTIFICATE_JOB).await;
            let job = server
                .get("/apis/batch/v1/namespaces/ingress-nginx/jobs/create")
                .await
                .body;
            assert_eq!(job["spec"]["completions"], 0);
            assert_eq!(
                job["spec"]["ttlSecondsAfterFinished"], 60,
                "Helm must see its hook complete"
            );
        }

        kubectl_warnings(
            &server,
            &[
                "-n",
                "metallb-system",
                "scale",
                "deployment/controller",
                "--replicas=3",
            ],
            "",
        )
        .await;
        assert_eq!(controller_replicas(&server).await, 0);
    }
}

#[tokio::test]
async fn disabling_a_component_resumes_upstream_and_enabling_it_stops_no_pods() {
    let server = TestServer::start().await;
    assert_eq!(create_class(&server).await, 201);

    for manifest in [METALLB, CERTIFICATE_JOB, CLASS] {
        kubectl_warnings(&server, CLIENT_SIDE, manifest).await;
    }

    let all = ["loadbalancer", "ingress", "local-storage"];
    let server = with_disabled(server, &all, async |server| {
        wait_until("the class is upstream's", async || {
            class(server).await["provisioner"] == "rancher.io/local-path"
        })
        .await;
        assert_metallb_runs(server).await;

        for manifest in [METALLB, CERTIFICATE_JOB, CLASS] {
            assert_eq!(kubectl_warnings(server, CLIENT_SIDE, manifest).await, "");
        }

        let job = server
            .get("/apis/batch/v1/namespaces/ingress-nginx/jobs/create")
            .await
            .body;
        assert_eq!(job["spec"]["completions"], 1);

        kubectl_warnings(server, &["delete", "-f-"], CLASS).await;
        assert_eq!(create_class(server).await, 403);
    })
    .await;

    let warnings = kubectl_warnings(&server, CLIENT_SIDE, &METALLB.replace(":v1", ":v2")).await;
    assert!(warnings.contains("MetalLB competes with"), "{warnings}");
    assert_metallb_runs(&server).await;
}

#[tokio::test]
async fn metrics_get_no_warning_if_the_autoscaler_is_disabled() {
    const AUTOSCALER: &str = "
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 3
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}]
";
    let create = ["create", "--dry-run=server", "-f-"];

    let server = with_disabled(TestServer::start().await, &["autoscaler"], async |server| {
        assert_eq!(kubectl_warnings(server, &create, AUTOSCALER).await, "");
    })
    .await;

    let warnings = kubectl_warnings(&server, &create, AUTOSCALER).await;
    assert!(warnings.contains("spec.metrics"), "{warnings}");
}

#[tokio::test]
async fn preemption_gets_no_warning_if_the_scheduler_is_disabled() {
    const PRIORITY_CLASS: &str = "
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: high}
value: 1000
";
    let create = ["create", "--dry-run=server", "-f-"];

    let server = with_disabled(TestServer::start().await, &["scheduler"], async |server| {
        assert_eq!(kubectl_warnings(server, &create, PRIORITY_CLASS).await, "");
    })
    .await;

    let warnings = kubectl_warnings(&server, &create, PRIORITY_CLASS).await;
    assert!(warnings.contains("does not preempt"), "{warnings}");
}

#[tokio::test]
async fn the_storage_class_keeps_its_provisioner_and_returns_after_a_deletion() {
    let server = TestServer::start().await;
    assert_eq!(create_class(&server).await, 201);
    assert_eq!(
        class(&server).await["metadata"]["labels"]["app.kubernetes.io/managed-by"],
        "Helm"
    );

    for command in [SERVER_SIDE, CLIENT_SIDE, CLIENT_SIDE, SERVER_SIDE] {
        let warnings = kubectl_warnings(&server, command, CLASS).await;
        assert!(warnings.contains("--disable local-storage"), "{warnings}");
        assert_eq!(class(&server).await["provisioner"], "svcnet.io/local-path");
    }

    kubectl_warnings(&server, &["delete", "-f-"], CLASS).await;
    wait_until("the class exists again", async || {
        class(&server).await["provisioner"] == "svcnet.io/local-path"
    })
    .await;

    let annotations = &class(&server).await["metadata"]["annotations"];
    assert_eq!(annotations["storageclass.kubernetes.io/is-default-class"], "true");
}
