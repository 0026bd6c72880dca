//! CronJobs: Jobs that start on a schedule.

mod plan;
#[cfg(test)]
mod tests;
pub(crate) use plan::plan;
