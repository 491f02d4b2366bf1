//! A time limit for traces, and for calls that may use a lot of gas.

use std::time::{Duration, Instant};

use revm::bytecode::opcode::{DUP1, DUP16, SWAP1, SWAP16};
use revm::context_interface::ContextTr;
use revm::context_interface::context::ContextError;
use revm::interpreter::Interpreter;
use revm::interpreter::interpreter_types::Jumps;

use crate::database::Context;

/// The start of the timeout error message, which is followed by the time limit.
pub const TIMED_OUT: &str = "execution timeout: the call ran longer than";
pub const CALL_TIME: Duration = Duration::from_secs(5);
/// Calls with at most this much gas skip the time limit, which slows them down.
pub const UNWATCHED_GAS: u64 = 60_000_000;
/// Number of instructions between checks of the clock.
const STEPS: u32 = 4096;

/// Returns the timeout message, with the limit rounded to a hundredth of a second.
pub fn timed_out(time: Duration) -> String {
    format!("{TIMED_OUT} {} s", (time.as_secs_f64() * 100.0).round() / 100.0)
}

/// Stops an execution at its deadline, and records the last instruction.
#[derive(Default)]
pub struct TimeLimit {
    /// The deadline, or `None` to only record instructions.
    until: Option<Instant>,
    time: Duration,
    steps: u32,
    opcode: u8,
    stack_len: usize,
}

impl TimeLimit {
    pub fn until(end: Instant) -> Self {
        let time = end.saturating_duration_since(Instant::now());
        Self { until: Some(end), time, ..Self::default() }
    }

    /// Returns whether the last instruction was a DUP or SWAP on too short a stack.
    /// revm reports that as an overflow.
    pub fn is_underflow(&self) -> bool {
        let depth = match self.opcode {
            DUP1..=DUP16 => usize::from(self.opcode - DUP1) + 1,
            SWAP1..=SWAP16 => usize::from(self.opcode - SWAP1) + 2,
            _ => 0,
        };
        self.stack_len < depth
    }

    /// Records the next instruction and periodically checks the deadline.
    #[inline]
    pub fn step(&mut self, interpreter: &mut Interpreter, context: &mut Context<'_>) {
        self.steps = self.steps.wrapping_add(1);
        self.opcode = interpreter.bytecode.opcode();
        self.stack_len = interpreter.stack.len();
        let is_due = self.steps.is_multiple_of(STEPS);
        if is_due && self.until.is_some_and(|until| Instant::now() >= until) {
            *context.error() = Err(ContextError::Custom(timed_out(self.time)));
            interpreter.halt_fatal();
        }
    }
}
