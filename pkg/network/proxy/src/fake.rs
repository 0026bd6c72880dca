//! A backend for tests: it stores frontends, rejects invalid ones, and fails on request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use nix::errno::Errno;
use svcnet_netlink::nft;

use crate::backend::{Backend, Report};
use crate::error::Error;
use crate::model::{Frontend, FrontendKey};

/// A call of the backend that changes its frontends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Converge,
    ConvergeFromScratch,
    Change,
}

/// The calls of the backend, and how it is to respond next. Shared between a test and the backend.
#[derive(Debug, Default)]
struct Inner {
    programmed: BTreeMap<FrontendKey, Frontend>,
    calls: Vec<Call>,
    failures: usize,
    has_drifted: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Fake(Arc<Mutex<Inner>>);

impl Fake {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    fn call(&self, call: Call) -> Result<MutexGuard<'_, Inner>, Error> {
        let mut inner = self.lock();
        inner.calls.push(call);
        if inner.failures > 0 {
            inner.failures -= 1;
            return Err(Error::Nftables(nft::Error::Refused {
                what: "test".into(),
                errno: Errno::EINVAL,
                detail: None,
            }));
        }
        Ok(inner)
    }

    /// The calls since the previous check.
    pub(crate) fn calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.lock().calls)
    }

    pub(crate) fn fail(&self, times: usize) {
        self.lock().failures = times;
    }

    /// Simulates a change by another program.
    pub(crate) fn drift(&self) {
        self.lock().has_drifted = true;
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.lock()
            .programmed
            .values()
            .map(|f| f.name.to_string())
            .collect()
    }
}

impl Backend for Fake {
    fn name(&self) -> &'static str {
        "fake"
    }

    fn converge(
        &mut self,
        frontends: &mut dyn Iterator<Item = Frontend>,
        from_scratch: bool,
    ) -> Result<Report, Error> {
        let call = if from_scratch {
            Call::ConvergeFromScratch
        } else {
            Call::Converge
        };
        let mut inner = self.call(call)?;

        inner.programmed.clear();
        for frontend in frontends {
            let duplicate = inner.programmed.insert(frontend.key, frontend);
            assert_eq!(duplicate, None, "one frontend from two services");
        }

        Ok(Report {
            operations: 1,
            ..Report::default()
        })
    }

    fn change(&mut self, changes: Vec<(FrontendKey, Option<Frontend>)>) -> Result<Report, Error> {
        let mut inner = self.call(Call::Change)?;
        for (key, frontend) in changes {
            match frontend {
                Some(frontend) => {
                    assert_eq!(frontend.key, key);
                    inner.programmed.insert(key, frontend);
                }
                None => assert!(inner.programmed.remove(&key).is_some(), "{key} is not held"),
            }
        }

        Ok(Report {
            operations: 1,
            ..Report::default()
        })
    }

    fn touched(&mut self) -> Result<bool, Error> {
        Ok(std::mem::take(&mut self.lock().has_drifted))
    }
}

/// A Service `default/NAME` at that address with an external one, if any.
pub(crate) fn service(
    name: &str,
    cluster_ip: &str,
    external_ip: Option<&str>,
) -> Arc<k8s_openapi::api::core::v1::Service> {
    let service = serde_json::json!({
        "metadata": {"namespace": "default", "name": name},
        "spec": {"clusterIPs": [cluster_ip], "externalIPs": external_ip.as_slice(), "ports": [{"port": 80}]},
    });
    Arc::new(serde_json::from_value(service).unwrap())
}
