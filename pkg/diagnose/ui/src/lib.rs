//! A live view of a cluster's network: the dashboard (`svcnet ui` and `/ui/`) and `svcnet status --watch`.
//!
//! ```text
//! watches ──> services, entry_points, policy_matrix, problems ──┐               ┌─> requests ──> page/*.js
//!                                                               ├─> view_model ─┤
//! samples ──> traffic, node_paths, observations ────────────────┘               └─> screen ────> terminal
//! ```
//!
//! `observations` are status codes (`route_stats`) and the traffic between workloads (`flows`), which agents
//! compute on request (`conntrack_flows`) and `address_book` resolves.
//!
//! `etcd` adds its findings to the finished view model, so that they appear without a quorum.
//!
//! `live` drives this for one viewer, with that viewer's client. Viewers share nothing, so no data crosses
//! permission boundaries, and nothing runs without a viewer. The modules in the middle are pure.
//!
//! The `view_model` consists of the tables that a viewer sees. The browser receives only that, never an
//! API object. It holds only names, addresses, ports, selectors and the texts of problems.

mod address_book;
mod conntrack_flows;
mod document;
mod entry_points;
mod etcd;
mod flows;
mod kinds;
mod live;
mod local_server;
mod node_paths;
mod observations;
mod policy_groups;
mod policy_matrix;
mod problems;
mod requests;
mod route_stats;
mod samples;
mod screen;
mod services;
mod terminal;
mod traffic;
mod view_model;
mod watches;

pub use conntrack_flows::{FLOWS, FlowQuery, FlowTable};
pub use local_server::LocalServer;
pub use requests::respond;
pub use terminal::{WatchFormat, watch, watch_on_host};
pub use traffic::{REQUESTS, RequestCounts};
