//! Run-time limits.
//!
//! *Cost* has Kubernetes' units. *Work* counts the bytes that an evaluation allocates, and comparable amounts for
//! what it visits. An expression is charged the larger of its cost and its work divided by [`WORK_PER_COST`]. That is
//! the cost for ordinary expressions, and it limits any expression to about 32 MB of allocations.

use crate::error::{EvalError, Result};

const WORK_PER_COST: u64 = 32;
/// The work of evaluating one node, or of visiting one item of a list or map.
const WORK_PER_STEP: u64 = 4;
/// Comparing, counting and searching bytes is vectorized.
const SCANNED_BYTES_PER_WORK: usize = 16;

/// What the expressions of one request may still cost together.
#[derive(Clone, Debug)]
pub struct Budget {
    remaining: u64,
}

impl Budget {
    /// The limit of each evaluation (`PerCallLimit`).
    pub const PER_EXPRESSION: u64 = 1_000_000;
    /// For all rules of a custom resource, or all expressions of a policy binding (`RuntimeCELCostBudget`).
    pub const PER_REQUEST: u64 = 10_000_000;
    /// For the match conditions of a webhook or policy (`RuntimeCELCostBudgetMatchConditions`).
    pub const MATCH_CONDITIONS: u64 = 2_500_000;

    pub fn new(cost: u64) -> Self {
        Self { remaining: cost }
    }

    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Deducts a cost, such as that of variables that were evaluated with another budget.
    pub fn charge(&mut self, cost: u64) -> Result<()> {
        let remaining = self.remaining.checked_sub(cost);
        self.remaining = remaining.unwrap_or(0);
        remaining.map(drop).ok_or(EvalError::OutOfBudget)
    }
}

/// The consumption of one evaluation. Every method fails once the limit is exceeded.
pub(crate) struct Meter {
    cost: u64,
    work: u64,
    limit: u64,
}

impl Meter {
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            cost: 0,
            work: 0,
            limit: limit.min(Budget::PER_EXPRESSION),
        }
    }

    /// The amount to charge. Work that exceeded the limit was refused, so it counts only up to the limit.
    pub(crate) fn spent(&self) -> u64 {
        self.cost.max((self.work / WORK_PER_COST).min(self.limit + 1))
    }

    pub(crate) fn cost(&mut self, cost: u64) -> Result<()> {
        self.cost = self.cost.saturating_add(cost);
        self.check()
    }

    /// Call this before allocating, with the number of bytes.
    pub(crate) fn work(&mut self, work: usize) -> Result<()> {
        self.work = self.work.saturating_add(work as u64);
        self.check()
    }

    pub(crate) fn step(&mut self) -> Result<()> {
        self.work = self.work.saturating_add(WORK_PER_STEP);
        self.check()
    }

    pub(crate) fn scan(&mut self, bytes: usize) -> Result<()> {
        self.work(bytes / SCANNED_BYTES_PER_WORK)
    }

    /// Accounts for allocating the items of a list.
    pub(crate) fn items(&mut self, count: usize) -> Result<()> {
        self.work(count.saturating_mul(32))
    }

    fn check(&self) -> Result<()> {
        if self.spent() > self.limit {
            Err(EvalError::CostLimit)
        } else {
            Ok(())
        }
    }
}

/// Multiplies a size by one of Kubernetes' cost factors. Its rounding of floating-point numbers is observable.
pub(crate) fn scaled(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

/// The cost of reading a string or bytes.
pub(crate) fn traversal(size: u64) -> u64 {
    scaled(size, 0.1)
}

/// The cost of searching a text for a regular expression.
pub(crate) fn regex_cost(text_size: u64, pattern_size: u64) -> u64 {
    traversal(text_size.saturating_add(1)).saturating_mul(scaled(pattern_size, 0.25))
}

/// The cost of parsing a field or label selector.
pub(crate) fn selector_cost(size: u64) -> u64 {
    scaled(scaled(size, 0.5), 50.0)
        .saturating_add(traversal(size))
        .saturating_add(10)
}
