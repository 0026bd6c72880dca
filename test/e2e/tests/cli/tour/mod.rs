//! The examples in the manual: every command runs as written, and prints what the page shows.
//! CONTRIBUTING.md describes the markers that select them.

mod output;
mod page;
mod shell;

use std::path::{Path, PathBuf};

use page::{Place, Step};

/// Defines one test for each page, and lists the pages in `TESTED`.
macro_rules! pages {
    ($($test:ident: $name:literal,)*) => {
        const TESTED: &[&str] = &[$($name),*];
        $(
            #[test]
            fn $test() {
                run_examples($name);
            }
        )*
    };
}

// The gate runs only the core pages.
pages! {
    the_dns_examples_work: "docs/dns.md",
    the_load_balancer_examples_work: "docs/load-balancer.md",
    the_pod_network_examples_work: "docs/pod-network.md",
    the_proxy_modes_examples_work: "docs/proxy-modes.md",
    the_services_examples_work: "docs/services.md",

    slow_the_admission_examples_work: "docs/admission.md",
    slow_the_aggregation_examples_work: "docs/aggregation.md",
    slow_the_api_examples_work: "docs/api.md",
    slow_the_api_and_access_examples_work: "docs/api-and-access.md",
    slow_the_authorization_examples_work: "docs/authorization.md",
    slow_the_bgp_examples_work: "docs/bgp.md",
    slow_the_cluster_network_policy_examples_work: "docs/cluster-network-policy.md",
    slow_the_commands_examples_work: "docs/commands.md",
    slow_the_custom_resources_examples_work: "docs/custom-resources.md",
    slow_the_diagnostics_examples_work: "docs/diagnostics.md",
    slow_the_fast_path_examples_work: "docs/fast-path.md",
    slow_the_gateway_api_examples_work: "docs/gateway-api.md",
    slow_the_ingress_examples_work: "docs/ingress.md",
    slow_the_ingress_nginx_examples_work: "docs/ingress-nginx.md",
    slow_the_k3s_examples_work: "docs/k3s.md",
    slow_the_lan_names_examples_work: "docs/lan-names.md",
    slow_the_manifests_examples_work: "docs/manifests.md",
    slow_the_network_policy_examples_work: "docs/network-policy.md",
    slow_the_port_conflicts_examples_work: "docs/port-conflicts.md",
    slow_the_troubleshooting_examples_work: "docs/troubleshooting.md",
    slow_the_volumes_examples_work: "docs/volumes.md",
    slow_the_why_examples_work: "docs/why.md",
    slow_the_wireguard_examples_work: "docs/wireguard.md",
    slow_the_workloads_examples_work: "docs/workloads.md",
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("cannot read {name}: {error}"))
}

fn marked_labs(name: &str) -> Vec<Vec<Step>> {
    page::parse(&read(name)).unwrap_or_else(|error| panic!("{name}:{error}"))
}

fn run_examples(name: &str) {
    let labs = marked_labs(name);
    assert!(!labs.is_empty(), "{name} has no lab marker");
    for steps in labs {
        shell::run(name, &steps);
    }
}

fn run_tour(name: &str, heading: &str) {
    let steps = page::parse_tour(&read(name), heading).unwrap_or_else(|error| panic!("{name}:{error}"));
    assert!(steps.len() > 10, "{name} has no tour under `{heading}`");
    shell::run(name, &steps);
}

#[test]
fn every_page_with_a_lab_marker_has_a_test() {
    let untested: Vec<String> = std::fs::read_dir(path("docs"))
        .unwrap()
        .map(|entry| format!("docs/{}", entry.unwrap().file_name().display()))
        .filter(|name| name.ends_with(".md"))
        .filter(|name| !marked_labs(name).is_empty() && !TESTED.contains(&name.as_str()))
        .collect();
    assert!(untested.is_empty(), "add {untested:?} to `pages!`");
}

/// The README's commands have no prompt and no output, so that readers can paste them.
#[test]
fn the_tour_of_the_readme_works() {
    let steps: Vec<Step> = (1..)
        .zip(read("README.md").lines())
        .filter(|(_, text)| text.starts_with("    svcnet lab "))
        .map(|(line, text)| Step {
            is_polled: text.contains("curl"),
            ..Step::new(line, Place::Host, text.trim())
        })
        .collect();
    assert!(steps.len() > 3);
    shell::run("README.md", &steps);
}

#[test]
fn slow_the_tour_of_the_lab_works() {
    run_tour("docs/lab.md", "## A first tour");
}
