//! The API server as clients see it: over sockets, with certificates, and with kubectl.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    unreachable_pub,
    reason = "a test says what it expects"
)]
#![allow(clippy::disallowed_methods, reason = "tests remove their own directories")]

mod access;
mod account_secrets;
mod actor;
mod admission;
mod agents;
mod aggregation;
mod apply_every_kind;
mod budget;
mod built_in_definitions;
mod certificates;
mod client;
mod collect;
mod custom_resources;
mod data_dir;
mod deletion;
mod encoding;
mod encryption;
#[path = "../../../../base/store/tests/store/etcd/mod.rs"]
mod etcd;
mod events;
mod expectations;
mod fake_kubelet;
mod graceful;
mod harness;
mod health;
mod hooks;
mod in_process;
mod install;
mod keys;
mod kinds;
mod kubectl;
mod kubectl_apply;
mod kubelet_certificates;
mod kubelets;
mod lifecycle;
mod limit_ranges;
mod limits;
mod lists;
mod managed;
mod managed_etcd;
mod metrics;
mod mutating_policies;
mod nodes;
mod objects;
mod patch_order;
mod policies;
mod pools;
mod proxy;
mod quotas;
mod rbac;
mod replaced;
mod resize;
mod resource_metrics;
mod reviews;
mod service_accounts;
mod signing_requests;
mod storage;
mod test_pod;
mod tokens;
mod unauthorized;
mod unstored_bodies;
mod uploads;
mod upstream_controllers;
mod validation;
mod watches;
mod webhooks;
mod websockets;
mod workloads;
