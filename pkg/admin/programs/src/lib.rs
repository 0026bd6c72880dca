//! Obtains, verifies and keeps the upstream programs that a node runs.
