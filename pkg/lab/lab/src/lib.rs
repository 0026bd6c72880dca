//! Clusters of network namespaces on one machine, and processes as pods.
//!
//! A lab is a layer-2 segment (a bridge in a namespace of its own) with nodes and a client on it. It never
//! touches the host's own network, and no daemon manages it: between commands, only the processes of nodes
//! and pods run. Its state is in files under `/run/svcnet/labs/NAME`, each written by one owner, so commands
//! need no lock.
//!
//! | module | content |
//! |---|---|
//! | [`names`] | labs and members, their namespaces and addresses |
//! | [`plan`] | the parts of a lab, as data |
//! | [`state`] | its files |
//! | [`process`] | processes that outlive the command that started them |
//! | [`segment`] | namespaces, cables, the bridge |
//! | [`site`], [`router`] | private networks behind NAT |
//! | [`bgp_router`] | BIRD on the client |
//! | [`up`], [`down`], [`node`], [`pods`], [`list`], [`exec`] | the commands |
//! | [`relay`] | lets kubectl and a browser on the host reach a lab |
//! | [`cluster_pods`] | pods that the nodes' agents run |
//! | [`pod`] | `svcnet pod run`: a process as a pod, in a lab or not |

pub mod bgp_router;
pub mod cluster_pods;
mod compat;
pub mod down;
pub mod exec;
pub mod interrupt;
pub mod list;
pub mod names;
pub mod node;
pub mod plan;
pub mod pod;
pub mod pods;
pub mod process;
pub mod relay;
pub mod router;
pub mod segment;
pub mod site;
pub mod state;
pub mod up;
