//! Connects the API server's requests for `kubectl logs` with the sources of Pods that no kubelet runs.

use anyhow::ensure;
use futures::StreamExt as _;
use svcnet_agent_api::logs::{INGRESS, LogRequest, PROCESS};
use svcnet_ingress::wire::RecentLines;
use svcnet_lab::pod::PodLogs;
use svcnet_lab_kubelet::server::logs;
use svcnet_runtime::Context;

use crate::process::Process;

pub(super) fn serve_ingress(process: &Process, ctx: &Context, recent: RecentLines) {
    let ingress_pod = svcnet_ingress::pod_name(&ctx.node_name);
    let stopping = process.stopping.clone();

    process.routes.add_stream(INGRESS, move |request: LogRequest| {
        let is_ingress_pod = request.namespace == svcnet_ingress::NAMESPACE && request.pod == ingress_pod;
        ensure!(
            is_ingress_pod,
            "pod {} is not the ingress of its node",
            request.pod
        );

        let options = logs::options(&request.options)?;
        ensure!(
            !options.previous,
            "the access log of the previous process is not kept"
        );

        let lines = recent.read(options.tail_lines, options.follow);
        Ok(logs::format(
            lines.take_until(stopping.clone().cancelled_owned()),
            &options,
        ))
    });
}

/// Serves the logs of the pods of `svcnet pod run`.
pub(super) fn serve_processes(process: &Process, ctx: &Context) {
    let run_dir = ctx.run_dir.clone();
    process.routes.add_stream(PROCESS, move |request: LogRequest| {
        let pod_logs = PodLogs::new(&run_dir, &request.uid)?;
        let options = logs::options(&request.options)?;
        pod_logs.read(options)
    });
}
