//! `svcnet ui`: serves the dashboard locally.

use std::io::{self, Write as _};
use std::path::Path;

use svcnet_ui::LocalServer;
use svcnet_why::gather::run_requests;

use super::block_on;
use super::local_agent::InspectFlags;

/// Open the network dashboard: problems, a map with live traffic, nodes, policies, and `why`
///
/// Serves the dashboard on this machine's loopback interface until Ctrl-C, and prints its URL. The dashboard
/// is read-only and has the permissions of your kubeconfig. The URL contains a key that is generated for each
/// run.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Port on 127.0.0.1; 0 picks a free one [default: 10280, or a free one if that is in use]
    #[arg(long, short, value_name = "PORT")]
    port: Option<u16>,
    #[command(flatten)]
    inspect: InspectFlags,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    args.inspect.require_cluster()?;
    block_on(async {
        let (agents, kubeconfig) = args.inspect.agents().await?;
        let client = agents.client();
        // Report a bad kubeconfig here, where it is easier to fix than in the browser.
        run_requests(&kubeconfig, client.list_core_api_versions()).await?;

        let server = LocalServer::bind(args.port)
            .await?
            .with_cluster_name(context_name(&kubeconfig));

        writeln!(io::stdout(), "{}", server.url())?;
        _ = writeln!(
            io::stderr(),
            "Open this address in a browser. Ctrl-C stops the dashboard."
        );

        server.run(client.clone()).await;
        Ok(())
    })
}

/// Returns the name of the current context, unless it is svcnet's default name.
fn context_name(kubeconfig: &Path) -> Option<String> {
    let config = svcnet_runtime::kubeconfig::read(kubeconfig).ok()?;
    config.current_context.filter(|name| name != "svcnet")
}
