//! Tracks this node's address as links, addresses and routes change.

use std::net::IpAddr;
use std::time::Duration;

use crate::monitor::{Event, Group, Monitor};
use crate::route::PROTOCOL_SVCNET;
use crate::rt::{self, Rtnl, Shared};
use crate::underlay::{self, Choice};

/// The debounce interval. An address change takes several steps: the old address is deleted first or last,
/// with route changes in between.
const DEBOUNCE: Duration = Duration::from_millis(100);

pub struct Follow {
    choice: Choice,
    /// svcnet's own links, which are never the underlay.
    own_links: &'static [&'static str],
    rt: Rtnl<Shared>,
    monitor: Option<Monitor>,
    /// Whether a change is pending evaluation. It survives a cancelled [`Self::next`].
    changed: bool,
}

impl Follow {
    pub fn new(choice: Choice, own_links: &'static [&'static str]) -> Result<Self, rt::Error> {
        Ok(Self {
            choice,
            own_links,
            rt: Rtnl::shared()?,
            monitor: None,
            // The address may change before the subscription is opened.
            changed: true,
        })
    }

    /// Returns the address after the next relevant change. Keeps waiting while the node has none, for example
    /// between two DHCP leases. Cancel safe.
    pub async fn next(&mut self) -> IpAddr {
        loop {
            if let Err(error) = self.wait().await {
                tracing::warn!(%error, "cannot watch this node's address for changes");
                return std::future::pending().await;
            }

            let found = underlay::find(&mut self.rt, &self.choice, self.own_links).await;
            self.changed = false;
            match found {
                Ok(Ok(underlay)) => return underlay.address,
                Ok(Err(none)) => tracing::debug!(%none, "this node no longer has an address"),
                Err(error) => tracing::debug!(%error, "cannot look up this node's address"),
            }
        }
    }

    async fn wait(&mut self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let monitor = match &mut self.monitor {
            Some(monitor) => monitor,
            None => self
                .monitor
                .insert(Monitor::open(&[Group::Link, Group::Address, Group::Route])?),
        };

        while !self.changed {
            let events = monitor.next().await?;
            self.changed = events.iter().any(|event| is_relevant(event, self.own_links));
        }

        tokio::time::sleep(DEBOUNCE).await;
        Ok(())
    }
}

fn is_relevant(event: &Event, own_links: &[&str]) -> bool {
    match event {
        Event::Lost | Event::Address(..) => true,
        Event::Link(_, link) => !own_links.contains(&link.name.as_str()) && link.master.is_none(),
        Event::Route(_, route) => route.protocol != PROTOCOL_SVCNET,
        Event::LocalDeleted(_) | Event::Neighbour(..) | Event::Fdb(..) => false,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::addr::Address;
    use crate::netns::OwnedNetNs;

    #[test]
    fn a_new_address_is_reported_and_a_gap_is_waited_out() {
        let netns = OwnedNetNs::unique("svcnet-follow").unwrap();
        let mut rt = Rtnl::open_in(&netns).unwrap();
        rt.add_bridge("eth0", None, None).unwrap();
        let link = rt.link("eth0").unwrap().unwrap().index;

        let old = Address {
            link,
            net: "172.30.0.11/24".parse().unwrap(),
        };
        let new = Address {
            link,
            net: "172.30.0.21/24".parse().unwrap(),
        };
        rt.replace_address(old).unwrap();

        let scenario = async {
            let mut follow = Follow::new(Choice::default(), &[]).unwrap();
            assert_eq!(follow.next().await, old.net.addr());

            rt.delete_address(old).unwrap();
            let result = timeout(Duration::from_millis(30), follow.next()).await;
            assert!(result.is_err(), "there is no address");

            rt.replace_address(new).unwrap();
            let found = timeout(Duration::from_secs(30), follow.next()).await.unwrap();
            assert_eq!(found, new.net.addr());
        };
        netns
            .run(|| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(scenario);
            })
            .unwrap();
    }
}
