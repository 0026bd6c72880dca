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

pages! {
    the_examples_of_admission_work: "docs/admission.md",
    the_examples_of_aggregation_work: "docs/aggregation.md",
    the_examples_of_api_work: "docs/api.md",
    the_examples_of_api_and_access_work: "docs/api-and-access.md",
    the_examples_of_authorization_work: "docs/authorization.md",
    the_examples_of_custom_resources_work: "docs/custom-resources.md",
    the_examples_of_gateway_api_work: "docs/gateway-api.md",
    the_examples_of_ingress_nginx_work: "docs/ingress-nginx.md",
    the_examples_of_manifests_work: "docs/manifests.md",
    the_examples_of_workloads_work: "docs/workloads.md",
    slow_the_examples_of_the_ingress_work: "docs/ingress.md",
    the_examples_of_dns_work: "docs/dns.md",
    the_examples_of_load_balancers_work: "docs/load-balancer.md",
    the_examples_of_proxy_modes_work: "docs/proxy-modes.md",
    the_examples_of_services_work: "docs/services.md",
    the_examples_of_the_pod_network_work: "docs/pod-network.md",
    the_examples_of_bgp_work: "docs/bgp.md",
    the_examples_of_cluster_network_policies_work: "docs/cluster-network-policy.md",
    the_examples_of_the_fast_path_work: "docs/fast-path.md",
    the_examples_of_lan_names_work: "docs/lan-names.md",
    the_examples_of_network_policies_work: "docs/network-policy.md",
    the_examples_of_port_conflicts_work: "docs/port-conflicts.md",
    the_examples_of_wireguard_work: "docs/wireguard.md",
    the_examples_of_commands_work: "docs/commands.md",
    slow_the_examples_of_diagnostics_work: "docs/diagnostics.md",
    slow_the_examples_of_k3s_work: "docs/k3s.md",
    the_examples_of_troubleshooting_work: "docs/troubleshooting.md",
    the_examples_of_why_work: "docs/why.md",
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
