//! Tests of the connectivity matrix.

use serde_json::{Value, from_value, json};

use super::*;

fn cluster(policies: &[(&str, Value)]) -> Cluster {
    let pods = [
        ("api-1", "api"),
        ("api-2", "api"),
        ("db", "db"),
        ("job", "job"),
        ("web", "web"),
    ];
    let pods = pods.iter().zip(1..).map(|((name, app), host)| {
        json!({
            "metadata": {"namespace": "shop", "name": name, "labels": {"app": app}},
            "spec": {"containers": [{"name": "main", "ports": [{"name": "sql", "containerPort": 5432}]}]},
            "status": {"podIP": format!("10.244.0.{host}")},
        })
    });
    let policies = policies
        .iter()
        .map(|(name, spec)| json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec}));
    Cluster {
        pods: pods.map(|pod| from_value(pod).unwrap()).collect(),
        policies: policies.map(|policy| from_value(policy).unwrap()).collect(),
        ..Cluster::default()
    }
}

#[derive(Debug, PartialEq)]
enum Cell<'a> {
    Impossible,
    All,
    Denied,
    Only(Vec<&'a str>),
}

fn cell(matrix: &PolicyMatrix, index: Option<usize>) -> Cell<'_> {
    let Some(index) = index else {
        return Cell::Impossible;
    };

    match &matrix.verdicts[index].ports {
        None => Cell::All,
        Some(ports) if ports.is_empty() => Cell::Denied,
        Some(ports) => Cell::Only(ports.iter().map(String::as_str).collect()),
    }
}

/// The cells of the connections from one group.
fn row(matrix: &PolicyMatrix, from: usize) -> Vec<Cell<'_>> {
    matrix.cells[from]
        .iter()
        .map(|index| cell(matrix, *index))
        .collect()
}

fn group_names(matrix: &PolicyMatrix) -> Vec<Vec<&str>> {
    matrix
        .groups
        .iter()
        .map(|group| group.names.iter().map(String::as_str).collect())
        .collect()
}

fn app(name: &str) -> Value {
    json!({"matchLabels": {"app": name}})
}

#[test]
fn a_cell_has_the_ports_that_both_ends_allow() {
    use Cell::{All, Denied, Impossible, Only};

    let into_db = json!({
        "podSelector": app("db"),
        "ingress": [
            {
                "from": [{"podSelector": app("api")}],
                "ports": [{"port": "sql"}, {"port": 9000, "endPort": 9100}, {"port": 9101}],
            },
            {"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]},
        ],
    });
    let out_of_api = json!({
        "podSelector": app("api"),
        "policyTypes": ["Egress"],
        "egress": [{
            "to": [{"podSelector": {}}],
            "ports": [{"port": 5000, "endPort": 9050}, {"protocol": "UDP"}],
        }],
    });

    let matrix = policy_matrix(
        &cluster(&[("into-db", into_db), ("out-of-api", out_of_api)]),
        &Tiers::default(),
        None,
    )
    .unwrap();

    assert_eq!(
        group_names(&matrix),
        [
            vec!["api-1", "api-2"],
            vec!["db"],
            vec!["job", "web"],
            vec!["192.0.2.0/24"],
            vec!["other addresses"],
        ]
    );

    let egress_ports = vec!["tcp 5000-9050", "all udp"];
    let db_ports = vec!["tcp 5432", "tcp 9000-9050"];
    assert_eq!(
        row(&matrix, 0),
        [
            Only(egress_ports.clone()),
            Only(db_ports),
            Only(egress_ports),
            Denied,
            Denied
        ]
    );
    assert_eq!(row(&matrix, 1), [All, Impossible, All, All, All]);
    assert_eq!(row(&matrix, 2), [All, Denied, All, All, All]);
    assert_eq!(row(&matrix, 3), [All, All, All, Impossible, Impossible]);
    assert_eq!(row(&matrix, 4), [All, Denied, All, Impossible, Impossible]);

    let denied = &matrix.verdicts[matrix.cells[2][1].unwrap()];
    assert_eq!(denied.policies, ["shop/into-db".to_string()].into());
    assert_eq!(
        matrix.policies[0].ingress.as_ref().unwrap()[1],
        "all ports from 192.0.2.0/24"
    );
}

#[test]
fn there_is_no_matrix_without_policies() {
    assert_eq!(policy_matrix(&cluster(&[]), &Tiers::default(), None), None);
}

#[test]
fn a_cluster_policy_denies_single_ports() {
    let object = json!({"spec": {
        "tier": "Admin",
        "priority": 5,
        "subject": {"pods": {"podSelector": app("db")}},
        "ingress": [{
            "name": "no-ssh",
            "action": "Deny",
            "from": [{"namespaces": {}}],
            "protocols": [{"tcp": {"destinationPort": {"number": 22}}}],
        }],
    }});
    let mut tiers = Tiers::default();
    tiers
        .policies
        .insert("guard".to_string(), ClusterPolicy::parse(&object));
    let mut cluster = cluster(&[]);
    cluster.namespaces = vec![from_value(json!({"metadata": {"name": "shop"}})).unwrap()];

    let matrix = policy_matrix(&cluster, &tiers, None).unwrap();
    let ports = vec!["tcp 1-21", "tcp 23-65535", "all udp", "all sctp"];
    assert_eq!(row(&matrix, 0), [Cell::All, Cell::Only(ports), Cell::All]);

    let access = &matrix.verdicts[matrix.cells[0][1].unwrap()];
    let rule = "ClusterNetworkPolicy guard (Admin, rule no-ssh)";
    assert_eq!(access.denying_rules, [rule.to_string()].into());
}

/// A policy that isolates `db`, and allows these blocks to connect to it.
fn into_db_from(cidrs: &[String]) -> Value {
    let peers: Vec<Value> = cidrs
        .iter()
        .map(|cidr| json!({"ipBlock": {"cidr": cidr}}))
        .collect();
    json!({
        "podSelector": app("db"),
        "ingress": [{"from": peers}],
    })
}

#[test]
fn many_blocks_do_not_displace_pods() {
    let cidrs: Vec<String> = (0..GROUPS_MAX).map(|host| format!("192.0.2.{host}/32")).collect();
    let cluster = cluster(&[("into-db", into_db_from(&cidrs))]);

    let matrix = policy_matrix(&cluster, &Tiers::default(), None).unwrap();

    assert_eq!(matrix.groups.len(), GROUPS_MAX);
    assert_eq!(matrix.omitted, 3);
    assert_eq!(
        group_names(&matrix)[..2],
        [vec!["db"], vec!["api-1", "api-2", "job", "web"]]
    );
}

#[test]
fn many_pods_do_not_displace_all_addresses() {
    let cluster = cluster(&[("into-db", into_db_from(&["192.0.2.0/24".to_string()]))]);
    let mut groups = policy_matrix(&cluster, &Tiers::default(), None).unwrap().groups;
    let external = groups.split_off(2);
    let mut many = vec![groups[0].clone(); GROUPS_MAX];
    many.push(groups[1].clone());
    many.extend(external.clone());

    truncate_groups(&mut many);

    assert_eq!(many.len(), GROUPS_MAX);
    assert!(many[0].is_isolated());
    assert!(many.ends_with(&external));
}

#[test]
fn a_block_of_another_family_has_no_verdict() {
    use Cell::{All, Impossible};

    let cluster = cluster(&[("into-db", into_db_from(&["2001:db8::/64".to_string()]))]);

    let matrix = policy_matrix(&cluster, &Tiers::default(), None).unwrap();

    assert_eq!(group_names(&matrix)[2], ["2001:db8::/64"]);
    assert_eq!(row(&matrix, 1), [All, Impossible, Impossible, All]);
    assert_eq!(row(&matrix, 2), [Impossible, Impossible, Impossible, Impossible]);
}

#[test]
fn other_addresses_have_a_verdict_for_ipv6_pods() {
    use Cell::{All, Denied, Impossible};

    let db = json!({
        "metadata": {"namespace": "shop", "name": "db", "labels": {"app": "db"}},
        "spec": {"containers": [{"name": "main"}]},
        "status": {"podIP": "fd00::2"},
    });
    let mut cluster = cluster(&[("into-db", into_db_from(&["2001:db8::/64".to_string()]))]);
    cluster.pods = vec![from_value(db).unwrap()];

    let matrix = policy_matrix(&cluster, &Tiers::default(), None).unwrap();

    assert_eq!(row(&matrix, 0), [Impossible, All, All]);
    assert_eq!(row(&matrix, 2), [Denied, Impossible, Impossible]);
}
