//! `--fast-path` with real connections. A connection counts as cached while its packets bypass the bridges.

mod changes;
mod cluster;
mod equivalence;
mod failures;
mod forwarding;
mod lan;
mod setups;
mod spoofing;
mod traffic;
