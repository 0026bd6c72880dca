//! Gets and renews TLS Secrets from an ACME CA: those of Ingresses and Gateways that are annotated
//! `kubernetes.io/tls-acme: "true"`, and the ingress's default certificate. It runs with the other
//! controllers, on the server that holds their Lease.
//!
//! | module | job |
//! |---|---|
//! | `view`, `domains` | the requests for hosts that their namespace holds and may order |
//! | `plan`, `limits`, `schedule` | the back-off of a Secret, the CA's limits, and which orders start. Pure |
//! | `controller` | runs orders, removals of TXT records and requests for renewal information concurrently |
//! | `order`, `account`, `validation` | one order |
//! | `dns` | the DNS providers, and queries of authoritative servers |
//! | `state`, `journal` | what outlasts a restart or a change of leader |
//! | `report` | problems and remedies, for `svcnet status`, `why` and Events |

mod account;
mod ca_error;
mod certificate;
mod classes;
mod clock;
mod compat;
mod config;
mod controller;
mod dns;
mod domains;
mod https;
mod journal;
mod limits;
mod objects;
mod order;
mod plan;
mod removal;
mod renewal_info;
mod report;
mod schedule;
mod secret;
mod state;
mod validation;
mod view;

use std::sync::Arc;

use futures::future::BoxFuture;
use svcnet_model::wellknown::component;
use svcnet_runtime::Context;
use svcnet_runtime::events::Recorder;
use svcnet_runtime::feature::Feature;

pub use crate::config::Config;

/// Subscribes to the watches, and returns the controller. It runs until the context's shutdown.
pub fn start(config: &Arc<Config>, context: &Context) -> BoxFuture<'static, ()> {
    let events = view::subscribe(&context.informers, config);
    let (recorder, event_writer) = Recorder::new("svcnet-acme");

    let config = config.clone();
    let context = context.clone();
    Box::pin(async move {
        let tasks = futures::future::join(
            controller::run(config, context.clone(), recorder, events),
            event_writer.write(context.client.clone(), None),
        );
        context.shutdown.run_until_cancelled(tasks).await;
        Feature::default().report(&context.health, component::ACME);
    })
}
