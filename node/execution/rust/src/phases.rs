//! Per-phase thread CPU time, which the benchmark reports.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// A phase of block processing.
#[derive(Clone, Copy)]
pub enum Phase {
    /// Decoding and checking transactions, and recovering their senders.
    Recover,
    /// Running the EVM, including system calls and receipts.
    Execute,
    /// Computing the new state and the state, transaction and receipt roots.
    Roots,
    /// Making a block the head.
    Commit,
    /// Writing checkpoints, in the background.
    Checkpoint,
}

pub const NAMES: [&str; 5] = ["recover", "execute", "roots", "commit", "checkpoint"];

static SPENT_NS: [AtomicU64; 5] = [const { AtomicU64::new(0) }; 5];

/// Returns the CPU nanoseconds per phase, summed over all executors in this process.
pub fn spent_ns() -> [u64; 5] {
    std::array::from_fn(|at| SPENT_NS[at].load(Ordering::Relaxed))
}

/// A guard that adds the time between its creation and its drop to a phase.
pub struct Span {
    phase: Phase,
    began: Instant,
    cpu_ns: Option<u64>,
}

impl Span {
    pub fn begin(phase: Phase) -> Self {
        Self { phase, began: Instant::now(), cpu_ns: thread_cpu_ns() }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let spent = match (self.cpu_ns, thread_cpu_ns()) {
            (Some(before), Some(after)) => after.saturating_sub(before),
            _ => self.began.elapsed().as_nanos() as u64,
        };
        SPENT_NS[self.phase as usize].fetch_add(spent, Ordering::Relaxed);
    }
}

/// Returns this thread's CPU time, if the system reports it.
#[cfg(unix)]
#[allow(unsafe_code)]
pub(crate) fn thread_cpu_ns() -> Option<u64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes to `time`, which outlives it.
    let failed =
        unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    let seconds = u64::try_from(time.tv_sec).ok().filter(|_| failed == 0)?;
    Some(seconds * 1_000_000_000 + u64::try_from(time.tv_nsec).ok()?)
}

#[cfg(not(unix))]
pub(crate) fn thread_cpu_ns() -> Option<u64> {
    None
}
