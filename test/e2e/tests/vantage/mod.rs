//! Every Service rule from every vantage: a pod on the endpoint's node, a pod on another node, the endpoint
//! itself, a node with and one without an endpoint, a node through its loopback, and a host outside, all in
//! both families. Each table row names the pods that answer and the source address they see.

mod cluster_ip;
mod endpoints;
mod load_balancer;
mod node_port;
mod probe;
mod protocols;
mod sctp;
mod stage;
mod table;
mod topology;
