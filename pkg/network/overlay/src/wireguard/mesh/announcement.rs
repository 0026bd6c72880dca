//! Announces this node's key, endpoint and paths in the annotations of its Node.

use std::collections::BTreeMap;

use svcnet_model::flannel::WireguardAnnouncement;
use svcnet_model::wireguard::{ANNOTATION, ANNOTATION_REPLACE_KEY, Announcement};

use super::{Mesh, SyncedState};
use crate::wireguard::desired::observations;

impl Mesh {
    /// Adds WireGuard's annotations to those of this node. `vxlan` is what it would announce to flannel
    /// without WireGuard.
    pub(crate) fn announce(
        &self,
        vxlan: &svcnet_model::flannel::Announcement,
        annotations: &mut BTreeMap<&'static str, Option<String>>,
    ) {
        let Some(SyncedState {
            cluster,
            desired,
            key,
            vpn_key,
            ..
        }) = &self.current
        else {
            return;
        };

        let host = &cluster.host;
        let relay = if host.settings.is_relay {
            Some(observations(cluster, &self.states))
        } else {
            None
        };
        let announcement = Announcement {
            key: *key,
            port: host.settings.port,
            address: host.address,
            endpoint: host.settings.endpoint,
            time: self.clock.wall.as_second(),
            relay,
            vxlan_to: desired
                .tunnels
                .unencrypted
                .iter()
                .filter(|name| {
                    cluster
                        .peers
                        .get(*name)
                        .is_some_and(|peer| peer.announced.is_some())
                })
                .cloned()
                .collect(),
            leaving: host.is_leaving,
            vpn_key: *vpn_key,
        };

        annotations.insert(ANNOTATION, Some(announcement.text()));
        if self.has_replaced_key {
            annotations.insert(ANNOTATION_REPLACE_KEY, None);
        }

        if !host.is_leaving && !desired.tunnels.needs_vxlan {
            let [v4, v6] = [vxlan.v4, vxlan.v6].map(|end| {
                let address = end?.address;
                match host.settings.endpoint {
                    Some(outer) if outer.is_ipv4() == address.is_ipv4() => Some(outer.ip()),
                    _ => Some(address),
                }
            });
            annotations.extend(WireguardAnnouncement { key: *key, v4, v6 }.annotations());
        }
    }
}
