use super::*;
use crate::cluster::NodeNetworks;
use crate::replaced::Workload;

fn request(distribution: Option<Distribution>) -> Request {
    Request {
        distribution,
        ..Request::default()
    }
}

fn problem(flag: &'static str, why: &str) -> Problem {
    Problem {
        flag,
        why: why.to_string(),
    }
}

#[test]
fn a_distribution_has_defaults() {
    let settings = Settings::new(request(Some(Distribution::K3s)), None).unwrap();

    assert_eq!(settings.servers[0].to_string(), "https://127.0.0.1:6444");
    assert_eq!(settings.pods.to_string(), "10.42.0.0/16");
    assert_eq!(settings.services.to_string(), "10.43.0.0/16");
    assert_eq!(settings.dns, ["10.43.0.10".parse::<IpAddr>().unwrap()]);
    assert_eq!(settings.crds.len(), 6);
}

#[test]
fn without_a_local_address_the_api_server_must_be_given() {
    let problems = Settings::new(request(None), None).unwrap_err();

    assert_eq!(problems.len(), 1);
    assert_eq!(problems[0].flag, "api-server");
    assert!(
        problems[0].why.starts_with("nodes need an API server address"),
        "{problems:?}"
    );
}

fn kubeadm() -> Cluster {
    let mut kubeadm = Kubeadm::default();
    kubeadm.networking.pod_subnet = "10.50.0.0/16".to_string();
    Cluster {
        kubeadm: Some(kubeadm),
        services: Some("10.60.0.0/16".parse().unwrap()),
        nodes: vec![NodeNetworks {
            name: "n1".to_string(),
            pod_cidrs: vec!["10.50.1.0/24".parse().unwrap()],
        }],
        servers: vec!["10.0.0.1:6443".parse().unwrap(), "10.0.0.2:6443".parse().unwrap()],
        crds: crds::names().collect(),
        ..Cluster::default()
    }
}

#[test]
fn the_cluster_knows_its_settings() {
    let mut cluster = kubeadm();
    let settings = Settings::new(request(None), Some(&cluster)).unwrap();

    let urls: Vec<String> = settings.servers.iter().map(ToString::to_string).collect();
    assert_eq!(urls, ["https://10.0.0.1:6443", "https://10.0.0.2:6443"]);
    assert_eq!(settings.pods.to_string(), "10.50.0.0/16");
    assert_eq!(settings.dns, ["10.60.0.10".parse::<IpAddr>().unwrap()]);
    assert!(settings.crds.is_empty());
    assert!(settings.creates_metallb_namespace);

    cluster.kubeadm.as_mut().unwrap().control_plane_endpoint = "api.example.com".to_string();
    let settings = Settings::new(request(None), Some(&cluster)).unwrap();
    assert_eq!(settings.servers[0].to_string(), "https://api.example.com:6443");
}

#[test]
fn flags_that_contradict_the_cluster_are_refused_together() {
    let conflicting = Request {
        pods: "10.244.0.0/16".parse().ok(),
        services: "10.96.0.0/12".parse().ok(),
        dns: vec!["10.60.0.10".parse().unwrap()],
        ..Request::default()
    };

    let problems = Settings::new(conflicting, Some(&kubeadm())).unwrap_err();

    let expected = [
        problem(
            "service-cluster-ip-range",
            "the Service range of this cluster is 10.60.0.0/16, not 10.96.0.0/12; omit this flag",
        ),
        problem(
            "cluster-cidr",
            "the node n1 has the pod network 10.50.1.0/24, which is not in 10.244.0.0/16: use the \
             --cluster-cidr of kube-controller-manager",
        ),
        problem(
            "cluster-dns",
            "10.60.0.10 is not in 10.96.0.0/12, the address range of Services",
        ),
    ];
    assert_eq!(problems, expected);
}

#[test]
fn advice_names_what_is_missing_and_what_does_the_same() {
    let list = serde_json::json!({"items": [
        {"metadata": {"namespace": "kube-system", "name": "kube-proxy"}},
        {"metadata": {"namespace": "metallb-system", "name": "speaker"}},
        {"metadata": {"namespace": "default", "name": "web"}},
    ]});
    let cluster = Cluster {
        nodes: vec![NodeNetworks {
            name: "n1".to_string(),
            pod_cidrs: Vec::new(),
        }],
        workloads: Workload::from_list("DaemonSet", serde_json::from_value(list).unwrap()),
        ..kubeadm()
    };

    let advice = Settings::new(request(None), Some(&cluster))
        .unwrap()
        .advice(&cluster);
    assert_eq!(advice.len(), 3, "{advice:?}");
    assert!(advice[0].starts_with("nodes without a pod network (spec.podCIDR): n1."));
    assert!(advice[1].starts_with("DaemonSet kube-system/kube-proxy already does the work of proxy"));

    let announcer_only = Request {
        roles: "announcer".parse().unwrap(),
        ..Request::default()
    };
    let advice = Settings::new(announcer_only, Some(&cluster))
        .unwrap()
        .advice(&cluster);
    assert_eq!(advice.len(), 1, "{advice:?}");
}
