//! `/metrics`: the series of this process, and those of kube-apiserver that common dashboards and alerts use.

mod labels;
mod process;
mod requests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use svcnet_api::Kind;
use svcnet_api::registry::stored_kinds;
use svcnet_store::Range;

pub(super) use self::labels::{of_request, sample};
use super::discovery::VERSION;
use crate::http::response;
use crate::registry::Registry;
use crate::server::Server;

pub(super) async fn serve(State(server): State<Arc<Server>>) -> Response {
    let custom = server.registry.catalog.custom_kinds();
    let served: BTreeSet<_> = custom
        .iter()
        .map(|kind| (kind.group, kind.version, kind.plural))
        .collect();
    let totals = server
        .measurements
        .collect(|labels| served.contains(&(labels.group, labels.version, labels.resource)));

    let mut text = server
        .config
        .metrics
        .as_ref()
        .map(|render| render())
        .unwrap_or_default();
    write_build(&mut text);
    process::write(&mut text);
    write_objects(&mut text, &server.registry, &custom);
    write_api_services(&mut text, &server);
    requests::write_gauges(&mut text, &totals);

    // The text of the histograms is twenty times their size, so it is produced while it is sent.
    let chunks = std::iter::once(text).chain(requests::chunks(totals));
    let body = Body::from_stream(futures::stream::iter(chunks.map(Ok::<_, Infallible>)));
    response::new(200, "text/plain; version=0.0.4", body)
}

/// The labels are the fields of `/version`.
fn write_build(text: &mut String) {
    let minor = svcnet_api::kubernetes_version!().trim_start_matches("1.");
    _ = writeln!(
        text,
        "# TYPE kubernetes_build_info gauge\nkubernetes_build_info{{build_date=\"1970-01-01T00:00:00Z\",\
         compiler=\"rustc\",git_commit=\"\",git_tree_state=\"clean\",git_version=\"{VERSION}\",\
         go_version=\"\",major=\"1\",minor=\"{minor}\",platform=\"linux/amd64\"}} 1"
    );
}

/// Kubernetes 1.34 has deprecated the first of these metrics in favour of the second.
fn write_objects(text: &mut String, registry: &Registry, custom: &[&'static Kind]) {
    let mut seen = BTreeSet::new();
    let mut counts = Vec::new();
    for kind in stored_kinds().chain(custom.iter().copied()) {
        // A custom kind is listed once for each of its versions.
        let is_new = seen.insert((kind.group, kind.plural));
        if is_new && let Some(count) = count(registry, kind) {
            counts.push((kind, count));
        }
    }

    text.push_str("# TYPE apiserver_storage_objects gauge\n");
    for (kind, count) in &counts {
        _ = writeln!(
            text,
            "apiserver_storage_objects{{resource=\"{}\"}} {count}",
            kind.resource()
        );
    }

    text.push_str("# TYPE apiserver_resource_objects gauge\n");
    for (kind, count) in &counts {
        let labels = format!("group=\"{}\",resource=\"{}\"", kind.group, kind.plural);
        _ = writeln!(text, "apiserver_resource_objects{{{labels}}} {count}");
    }
}

fn count(registry: &Registry, kind: &Kind) -> Option<usize> {
    let empty_range = Range {
        limit: Some(0),
        ..Range::default()
    };
    let listed = registry
        .location(kind)
        .list(&registry.store, &empty_range, None)
        .ok()?;
    Some(listed.remaining)
}

fn write_api_services(text: &mut String, server: &Server) {
    text.push_str("# TYPE aggregator_unavailable_apiservice gauge\n");
    for remote in server.aggregator.remotes() {
        let name = remote.api.name();
        let value = if remote.observed().is_available { 0 } else { 1 };
        _ = writeln!(text, "aggregator_unavailable_apiservice{{name={name:?}}} {value}");
    }
}
