//! The CPU time budget of one transaction in a block.
//!
//! The budget counts the CPU time of the executing thread, so a busy, paused or
//! throttled machine does not use it up. Exceeding it aborts the transaction without a
//! result. It never changes a result.

use std::time::{Duration, Instant};

use crate::limit::timed_out;
use crate::phases::thread_cpu_ns;

/// The gas that a call frame may use between two checks of the budget.
pub const GAS_PER_CHECK: u64 = 50_000;
/// The gas that one call of a precompile may use per millisecond of the budget. This is
/// about the speed of the pairing check. A precompile cannot be interrupted, so a more
/// expensive call is not started.
const PRECOMPILE_GAS_PER_MS: u64 = 30_000;

/// A budget that is being spent. It must stay on the thread that started it.
pub struct CpuBudget {
    total: Duration,
    start: Instant,
    start_cpu_ns: Option<u64>,
}

impl CpuBudget {
    pub fn start(total: Duration) -> Self {
        Self { total, start: Instant::now(), start_cpu_ns: thread_cpu_ns() }
    }

    /// Returns the timeout message as an error if the budget is used up.
    pub fn check(&self) -> Result<(), String> {
        // CPU time never exceeds wall-clock time, which is much cheaper to read.
        if self.start.elapsed() < self.total || self.spent() < self.total {
            return Ok(());
        }
        Err(self.timeout_message())
    }

    pub fn timeout_message(&self) -> String {
        timed_out(self.total)
    }

    /// Returns the most gas that one call of a precompile may use.
    pub fn max_precompile_gas(&self) -> u64 {
        let total_ms = u64::try_from(self.total.as_millis()).unwrap_or(u64::MAX);
        total_ms.saturating_mul(PRECOMPILE_GAS_PER_MS)
    }

    /// Returns the CPU time used, or the wall-clock time on a system without it.
    fn spent(&self) -> Duration {
        match (self.start_cpu_ns, thread_cpu_ns()) {
            (Some(start), Some(now)) => Duration::from_nanos(now.saturating_sub(start)),
            _ => self.start.elapsed(),
        }
    }
}
