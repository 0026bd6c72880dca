//! Exports the expiry time of each host's certificate.

use std::collections::HashMap;
use std::sync::Arc;

use svcnet_runtime::ops::series::{Gauge, Labels};
use svcnet_runtime::ops::shrink::Shrink as _;

use crate::desired::Desired;
use crate::routing::certificate::Certificate;

const METRIC: &str = "nginx_ingress_controller_ssl_expire_time_seconds";

#[derive(Default)]
pub(super) struct ExpiryGauges {
    /// The exported certificates of each entrance, by host.
    certificates: Vec<Arc<HashMap<String, Arc<Certificate>>>>,
    gauges: HashMap<String, Gauge>,
}

impl ExpiryGauges {
    /// Returns whether the certificates have changed.
    pub(super) fn update(&mut self, desired: &Desired) -> bool {
        let current: Vec<_> = desired.tables().map(|table| table.certificates.clone()).collect();
        if current
            .iter()
            .map(Arc::as_ptr)
            .eq(self.certificates.iter().map(Arc::as_ptr))
        {
            return false;
        }

        self.gauges
            .retain(|host, _| current.iter().any(|by_host| by_host.contains_key(host)));
        self.gauges.shrink_if_sparse();
        for (host, certificate) in current.iter().flat_map(|by_host| by_host.iter()) {
            let expires = certificate.expires as f64;
            if let Some(gauge) = self.gauges.get(host) {
                gauge.set(expires);
            } else {
                let gauge = Gauge::open(METRIC, &Labels::new(&[("host", host)]), expires);
                self.gauges.insert(host.clone(), gauge);
            }
        }

        self.certificates = current;
        true
    }
}
