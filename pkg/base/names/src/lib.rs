//! Decides who holds each host name. The first claim wins, and the holder's namespace keeps the name as long
//! as one of its objects requests it.
//!
//! | module | job |
//! |---|---|
//! | `view` | the names that Services, Ingresses, Gateways, ListenerSets and routes request |
//! | `claims` | the claims to each name in their order, and their stored form |
//! | `decide` | the next claims, from the previous ones and the changed requests. Pure |
//! | `order` | reads the stored claims, for the ingress, which has its own view of the objects |
//! | `tracker` | consumes the watches, and reports the holder of a name to LAN names and ACME |
//! | `recorder` | stores the claims; it runs with the controllers |
//!
//! Objects do not show when they began to request a name, and their authors could forge anything written
//! into them. So the order is stored in the ConfigMap `kube-system/svcnet-names`, and a claim takes effect
//! only when it is there. Nodes watch it, and their journal keeps it while the API is down. The ConfigMap's
//! size limits a cluster to about 12,000 claims.

mod claims;
mod decide;
mod order;
mod recorder;
#[cfg(test)]
mod tests;
mod tracker;
mod view;

pub use claims::{Claimant, Kind};
pub use decide::Limit;
pub use order::ClaimOrder;
pub use recorder::record;
pub use tracker::{Event, Holders, Refusal, Tracker};
pub use view::{Request, is_host};
