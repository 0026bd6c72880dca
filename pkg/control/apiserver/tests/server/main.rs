//! The API server as clients see it: over sockets, with certificates, and with kubectl.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    unreachable_pub,
    reason = "a test says what it expects"
)]

mod access;
mod actor;
mod admission;
mod agents;
mod apply_every_kind;
mod certificates;
mod client;
mod collect;
mod data_dir;
mod encoding;
mod encryption;
#[path = "../../../../base/store/tests/etcd/mod.rs"]
mod etcd;
mod events;
mod expectations;
mod fake_kubelet;
mod graceful;
mod harness;
mod hooks;
mod kinds;
mod kubectl;
mod kubectl_apply;
mod kubelets;
mod lifecycle;
mod limits;
mod managed;
mod nodes;
mod objects;
mod patch_order;
mod pools;
mod proxy;
mod quotas;
mod rbac;
mod reviews;
mod service_accounts;
mod tokens;
mod unauthorized;
mod uploads;
mod validation;
mod watches;
mod websockets;
mod workloads;
