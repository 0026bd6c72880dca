//! CronJobs: Jobs that start by the clock.

mod plan;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;
