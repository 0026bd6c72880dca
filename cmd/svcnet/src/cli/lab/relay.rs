//! `svcnet lab ui` and `svcnet lab kubeconfig`, and the process behind both.

use svcnet_lab::names::LabName;
use svcnet_lab::relay::Relay;
use svcnet_runtime::connect;
use svcnet_ui::LocalServer;

use crate::cli::block_on;

pub(super) fn print_address(lab: &LabName) -> anyhow::Result<()> {
    println!("{}", Relay::of(lab)?.page_url()?);
    Ok(())
}

pub(super) fn print_kubeconfig(lab: &LabName) -> anyhow::Result<()> {
    print!("{}", Relay::of(lab)?.kubeconfig()?);
    Ok(())
}

pub(super) fn run(lab: &LabName) -> anyhow::Result<()> {
    block_on(async {
        let relay = Relay::of(lab)?.listen().await?;
        let dashboard = LocalServer::bind(None)
            .await?
            .with_cluster_name(Some(format!("lab {lab}")));
        let url = dashboard.url();
        svcnet_runtime::task::spawn(dashboard.run(connect::client(&relay.kubeconfig).await?));
        relay.run(url).await
    })
}
