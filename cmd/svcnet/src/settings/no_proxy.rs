//! Exempts the addresses in a command's settings from the HTTP proxy.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use svcnet_api::wellknown::{DEFAULT_CLUSTER_CIDR, DEFAULT_CLUSTER_DOMAIN, DEFAULT_SERVICE_CIDR};
use svcnet_host_kubelet::proxy;
use svcnet_http_client::internet::{self, NoProxy, Settings};

use super::{Installed, SettingSources};

const RANGES: [(&str, &str); 3] = [
    ("cluster-cidr", DEFAULT_CLUSTER_CIDR),
    ("service-cluster-ip-range", DEFAULT_SERVICE_CIDR),
    ("cluster-domain", DEFAULT_CLUSTER_DOMAIN),
];
/// The settings that list addresses, names or URLs of the cluster's hosts.
const HOSTS: [&str; 5] = [
    "api-address",
    "datastore-endpoint",
    "node-ip",
    "server",
    "tls-san",
];

/// A command that is no service may run outside any cluster, so it assumes no ranges.
pub(super) fn register_for_command() {
    internet::exempt_cluster(|| addresses(&Installed::load().data_dir(), &[], &[]));
}

pub(super) fn register_for_service(matches: &ArgMatches, sources: &SettingSources) {
    let file = sources.file.as_ref().map(|file| &file.values);
    let value = |key: &str| value(matches, file, key);
    let Some(data_dir) = value("data-dir").map(PathBuf::from) else {
        return register_for_command();
    };

    let ranges = RANGES.map(|(key, default)| value(key).unwrap_or_else(|| default.to_string()));
    let hosts: Vec<String> = HOSTS.into_iter().filter_map(value).collect();
    Settings::set_fallback_file(proxy::fallback_file(&data_dir));
    internet::exempt_cluster(move || addresses(&data_dir, &ranges, &hosts));
}

/// The file also has the settings for which this service has no flag.
fn value(matches: &ArgMatches, file: Option<&BTreeMap<String, String>>, key: &str) -> Option<String> {
    let (_, service) = matches.subcommand()?;
    match service.try_get_raw(&key.replace('-', "_")) {
        Ok(Some(values)) => Some(
            values
                .map(|value| value.to_string_lossy())
                .collect::<Vec<_>>()
                .join(","),
        ),
        _ => file?.get(key).cloned(),
    }
}

fn addresses(data_dir: &Path, ranges: &[String], hosts: &[String]) -> NoProxy {
    let mut list = NoProxy::default();
    list.add_list(".svc");
    list.add_list(&match svcnet_join::joined(data_dir) {
        Some(facts) => [facts.cluster_cidr, facts.service_cidr, facts.cluster_domain].join(","),
        None => ranges.join(","),
    });

    for text in hosts.iter().flat_map(|hosts| hosts.split(',')).map(str::trim) {
        let url = text.parse::<http::Uri>().unwrap_or_default();
        list.add_host(url.host().unwrap_or(text));
    }

    proxy::add_known_addresses(&mut list, data_dir);
    list
}
