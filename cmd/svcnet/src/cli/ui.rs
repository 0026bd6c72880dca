//! `svcnet ui`: the network in a browser.

use std::io::{self, Write as _};
use std::path::Path;

use svcnet_ui::LocalServer;
use svcnet_why::gather::ask;

use super::block_on;
use super::local_agent::InspectFlags;

/// Show the cluster's network in a browser: problems, a map with live traffic, nodes, policies, and a form for `why`
///
/// Prints the address of a page on this machine's loopback, and serves it until Ctrl-C. The page only reads, with the rights of
/// your kubeconfig. The address contains a key that is new for each run.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Port on 127.0.0.1; 0 for any [default: 10280, or any if that is in use]
    #[arg(long, short, value_name = "PORT")]
    port: Option<u16>,
    #[command(flatten)]
    from: InspectFlags,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    args.from.require_cluster()?;
    block_on(async {
        let (agents, kubeconfig) = args.from.agents().await?;
        let client = agents.client();
        // A wrong kubeconfig is easier to mend here than in the browser.
        ask(&kubeconfig, client.list_core_api_versions()).await?;
        let server = LocalServer::bind(args.port)
            .await?
            .with_cluster_name(context_name(&kubeconfig));
        writeln!(io::stdout(), "{}", server.url())?;
        _ = writeln!(
            io::stderr(),
            "Open this address in a browser. Ctrl-C stops the page."
        );
        server.run(client.clone()).await;
        Ok(())
    })
}

/// The current context, unless it has the name that svcnet gives to that of every cluster.
fn context_name(kubeconfig: &Path) -> Option<String> {
    let config = svcnet_runtime::kubeconfig::read(kubeconfig).ok()?;
    config.current_context.filter(|name| name != "svcnet")
}
