//! A lab whose objects never settle: endpoints come and go under constant load, and an agent is killed again
//! and again. Counts are small here; `test/soak` runs the same tests with large ones.

mod api;
mod endpoints;
mod extremes;
mod faults;
mod ingress;
mod kill;
mod kube_proxy;
pub(crate) mod load;
mod rollouts;
mod upgrade;

/// A repeat count from the environment, or `default` if it is not set.
fn env_count(variable: &str, default: usize) -> usize {
    match std::env::var(variable) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is not a number")),
        Err(_) => default,
    }
}
