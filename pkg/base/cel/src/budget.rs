//! Run-time limits.
//!
//! *Cost* is measured in Kubernetes' units. *Work* counts the bytes that an evaluation allocates, and
//! comparable amounts for the nodes and items that it visits. An expression is charged the larger of its cost
//! and its work divided by [`WORK_PER_COST`]. For ordinary expressions, the cost is the larger one.
//!
//! *Memory* is an upper bound of the bytes that an evaluation still holds. It includes allocations that are
//! too small to affect the cost. The limit is shared with the outer evaluations that are suspended while this
//! one runs, and with the earlier results that the caller retains.

use std::cell::Cell;

use svcnet_regex::{OutOfSteps, Steps};

use crate::error::{EvalError, Result};

const WORK_PER_COST: u64 = 32;
/// The work of evaluating one node, or of visiting one item of a list or map.
const WORK_PER_STEP: u64 = 4;
/// Comparing, counting and searching bytes is vectorized.
const SCANNED_BYTES_PER_WORK: usize = 16;
const SEARCH_STEPS_PER_WORK: u64 = 4;
/// Equal to the work limit of one expression.
const MEMORY_BYTES_MAX: usize = 32_000_000;

thread_local! {
    /// The memory of the outer evaluations that are suspended while a lazy field is computed.
    static SUSPENDED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Restores [`SUSPENDED_BYTES`], also if the host's code panics.
struct SuspendGuard {
    previous_bytes: usize,
}

impl Drop for SuspendGuard {
    fn drop(&mut self) {
        SUSPENDED_BYTES.set(self.previous_bytes);
    }
}

/// The remaining cost budget that the expressions of one request share.
#[derive(Clone, Debug)]
pub struct Budget {
    remaining: u64,
    retained_bytes: usize,
    result_bytes: usize,
}

impl Budget {
    /// The limit of each evaluation (`PerCallLimit`).
    pub const PER_EXPRESSION: u64 = 1_000_000;
    /// For all rules of a custom resource, or all expressions of a policy binding (`RuntimeCELCostBudget`).
    pub const PER_REQUEST: u64 = 10_000_000;
    /// For the match conditions of a webhook or policy (`RuntimeCELCostBudgetMatchConditions`).
    pub const MATCH_CONDITIONS: u64 = 2_500_000;

    pub fn new(cost: u64) -> Self {
        Self {
            remaining: cost,
            retained_bytes: 0,
            result_bytes: 0,
        }
    }

    /// Counts `retained_bytes` against the memory limit, for earlier results that the caller still holds.
    #[must_use]
    pub fn retaining(self, retained_bytes: usize) -> Self {
        Self {
            retained_bytes,
            ..self
        }
    }

    /// An upper estimate of the memory that the result of the last evaluation holds.
    pub fn result_bytes(&self) -> usize {
        self.result_bytes
    }

    pub(crate) fn meter(&self) -> Meter {
        Meter {
            memory_limit: MEMORY_BYTES_MAX.saturating_sub(self.retained_bytes + SUSPENDED_BYTES.get()),
            ..Meter::new(self.remaining)
        }
    }

    pub(crate) fn charge_meter(&mut self, meter: &Meter) -> Result<()> {
        self.result_bytes = meter.memory;
        self.charge(meter.spent())
    }

    pub fn remaining(&self) -> u64 {
        self.remaining
    }

    /// Deducts a cost, such as that of variables that were evaluated with another budget.
    pub fn charge(&mut self, cost: u64) -> Result<()> {
        if cost > self.remaining {
            self.remaining = 0;
            return Err(EvalError::OutOfBudget);
        }

        self.remaining -= cost;
        Ok(())
    }
}

/// The consumption of one evaluation. Every method fails once the limit is exceeded.
pub(crate) struct Meter {
    cost: u64,
    work: u64,
    limit: u64,
    /// In bytes.
    memory: usize,
    memory_limit: usize,
}

impl Meter {
    pub(crate) fn new(limit: u64) -> Self {
        Self {
            cost: 0,
            work: 0,
            limit: limit.min(Budget::PER_EXPRESSION),
            memory: 0,
            memory_limit: MEMORY_BYTES_MAX,
        }
    }

    /// The amount to charge. Work that exceeded the limit was refused, so it counts only up to the limit.
    pub(crate) fn spent(&self) -> u64 {
        self.cost.max((self.work / WORK_PER_COST).min(self.limit + 1))
    }

    pub(crate) fn charge_cost(&mut self, cost: u64) -> Result<()> {
        self.cost = self.cost.saturating_add(cost);
        self.check_limit()
    }

    /// Accounts for `work` bytes, both as work and as memory. Call this before allocating them.
    pub(crate) fn charge_work(&mut self, work: usize) -> Result<()> {
        self.add_work(work as u64)?;
        self.allocate(work)
    }

    /// Accounts for memory whose allocation is no significant work.
    pub(crate) fn allocate(&mut self, bytes: usize) -> Result<()> {
        self.memory = self.memory.saturating_add(bytes);
        if self.memory > self.memory_limit {
            return Err(EvalError::CostLimit);
        }
        Ok(())
    }

    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    /// Resets the memory to an earlier value of [`Meter::memory`], once all later allocations have been
    /// freed.
    pub(crate) fn release_to(&mut self, memory: usize) {
        self.memory = memory;
    }

    /// Runs the host's code, whose own evaluations share the memory limit with this one.
    pub(crate) fn suspend_for<T>(&self, host: impl FnOnce() -> T) -> T {
        let guard = SuspendGuard {
            previous_bytes: SUSPENDED_BYTES.get(),
        };
        SUSPENDED_BYTES.set(guard.previous_bytes + self.memory);
        host()
    }

    pub(crate) fn charge_step(&mut self) -> Result<()> {
        self.add_work(WORK_PER_STEP)
    }

    pub(crate) fn charge_scan(&mut self, bytes: usize) -> Result<()> {
        self.add_work((bytes / SCANNED_BYTES_PER_WORK) as u64)
    }

    /// The steps that a regular expression search may take. Pass them to [`Meter::charge_search`] afterwards.
    pub(crate) fn search_steps(&self) -> Steps {
        let work = ((self.limit + 1) * WORK_PER_COST).saturating_sub(self.work);
        Steps::new((work * SEARCH_STEPS_PER_WORK) as usize)
    }

    pub(crate) fn charge_search<T>(&mut self, steps: &Steps, result: Result<T, OutOfSteps>) -> Result<T> {
        self.add_work(steps.taken() as u64 / SEARCH_STEPS_PER_WORK)?;
        result.map_err(|_| EvalError::CostLimit)
    }

    fn add_work(&mut self, work: u64) -> Result<()> {
        self.work = self.work.saturating_add(work);
        self.check_limit()
    }

    /// Accounts for allocating the items of a list.
    pub(crate) fn charge_items(&mut self, count: usize) -> Result<()> {
        self.charge_work(count.saturating_mul(32))
    }

    fn check_limit(&self) -> Result<()> {
        if self.spent() > self.limit {
            Err(EvalError::CostLimit)
        } else {
            Ok(())
        }
    }
}

/// Multiplies a size by one of Kubernetes' cost factors. Its rounding of floating-point numbers is
/// observable.
pub(crate) fn scale_cost(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

/// The cost of reading a string or bytes.
pub(crate) fn traversal_cost(size: u64) -> u64 {
    scale_cost(size, 0.1)
}

/// The cost of searching a text for a regular expression.
pub(crate) fn regex_cost(text_size: u64, pattern_size: u64) -> u64 {
    traversal_cost(text_size.saturating_add(1)).saturating_mul(scale_cost(pattern_size, 0.25))
}

/// The cost of parsing a field or label selector.
pub(crate) fn selector_cost(size: u64) -> u64 {
    scale_cost(scale_cost(size, 0.5), 50.0)
        .saturating_add(traversal_cost(size))
        .saturating_add(10)
}
