//! Helm with the chart that `helm create` writes. `test/kubernetes` runs further charts on real kubelets.

use svcnet_e2e::{Lab, wait_until};

#[test]
fn a_chart_is_installed_upgraded_rolled_back_and_removed() {
    let lab = Lab::up(&["--nodes", "1"]);
    let home = tempfile::tempdir().unwrap();
    let helm = |arguments: &str| {
        let script = format!(
            "export HOME='{}' && cd && helm {arguments}",
            home.path().display()
        );
        lab.exec("n1", &["sh", "-c", &script]).text().to_string()
    };
    let wait_for_replicas = |count: &str| {
        wait_until(&format!("{count} replicas are ready"), || {
            lab.value("deployment/shop", "{.status.readyReplicas}").as_deref() == Some(count)
        });
    };

    helm("create shop");
    helm("install shop ./shop --wait");
    let url = format!("http://{}/", lab.cluster_ip("shop"));
    wait_until("the Service answers", || {
        lab.curl("n1", &url).out.contains("Welcome to nginx!")
    });

    helm("upgrade shop ./shop --wait --set replicaCount=2");
    wait_for_replicas("2");

    helm("rollback shop 1 --wait");
    wait_for_replicas("1");
    let history = helm("history shop");
    assert!(history.contains("Rollback to 1"), "{history}");

    helm("uninstall shop --wait");
    assert!(lab.is_gone("deployment/shop") && lab.is_gone("service/shop"));
}
