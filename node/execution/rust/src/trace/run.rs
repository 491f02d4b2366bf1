//! Options, limits and geth-style error messages that all tracers share.

use std::time::{Duration, Instant};

use revm::context::ContextTr;
use revm::context_interface::context::ContextError;
use revm::context_interface::result::{EVMError, InvalidTransaction};
use revm::interpreter::{InstructionResult, Interpreter};
use serde_json::Value;

use crate::database::Context;
use crate::error::{Fault, Trouble};
use crate::limit::TIMED_OUT;

/// Maximum bytes of stack, memory and data in one response, as in the reference
/// executor.
pub const MAX_BYTES: usize = 100_000_000;
/// The error message for a trace that exceeds `MAX_BYTES`.
pub const TOO_LARGE: &str = "a trace of more than 100000000 bytes: disable stack or storage, or set the option limit";
/// The error message for a trace that exceeds the step limit.
pub const TOO_LONG: &str = "more than 500000 steps: set the option limit";
/// The time limit for tracing a whole block.
pub const TRACE_TIME: Duration = Duration::from_secs(30);

/// Returns an error if the deadline for tracing a block has passed.
pub fn in_time(until: Instant) -> Result<(), Trouble> {
    if Instant::now() < until {
        return Ok(());
    }
    let message = format!("the trace took longer than {} s", TRACE_TIME.as_secs());
    Err(Trouble::Usage(message))
}

/// Reads an optional boolean tracer option.
pub fn flag(options: &Value, name: &str) -> Result<Option<bool>, String> {
    match &options[name] {
        Value::Null => Ok(None),
        Value::Bool(is_set) => Ok(Some(*is_set)),
        other => Err(format!("{name} is {other}, not true or false")),
    }
}

/// Aborts a run whose trace has grown too large.
pub fn end(why: &str, interpreter: &mut Interpreter, context: &mut Context<'_>) {
    *context.error() = Err(ContextError::Custom(why.into()));
    interpreter.halt_fatal();
}

/// Returns the error message for a failed frame. If an instruction failed, Python adds
/// geth's details to the message (see `fault.rs`).
pub fn reason(result: InstructionResult) -> &'static str {
    use InstructionResult as Is;
    match result {
        Is::Revert => "execution reverted",
        Is::OutOfGas
        | Is::PrecompileOOG
        | Is::MemoryOOG
        | Is::MemoryLimitOOG
        | Is::InvalidOperandOOG
        | Is::ReentrancySentryOOG => "out of gas",
        Is::OutOfFunds => "insufficient balance for transfer",
        Is::CreateContractSizeLimit => "max code size exceeded",
        Is::CreateInitCodeSizeLimit => "max initcode size exceeded",
        Is::OpcodeNotFound | Is::NotActivated => "invalid opcode",
        Is::InvalidFEOpcode => "invalid opcode: INVALID",
        Is::StackUnderflow => "stack underflow",
        Is::StackOverflow => "stack limit reached",
        Is::StateChangeDuringStaticCall | Is::CallNotAllowedInsideStatic => {
            "write protection"
        }
        Is::OutOfOffset => "return data out of bounds",
        Is::CreateContractStartingWithEF => "invalid code: must not begin with 0xef",
        Is::CreateCollision => "contract address collision",
        Is::NonceOverflow => "nonce uint64 overflow",
        Is::CallTooDeep => "max call depth exceeded",
        Is::InvalidJump => "invalid jump destination",
        Is::PrecompileError => "precompiled failed",
        _ => "execution failed",
    }
}

/// Returns whether a run was aborted because its trace grew too large.
pub fn grew_too_long(reason: &str) -> bool {
    [TOO_LONG, TOO_LARGE].iter().any(|&end| reason.starts_with(end))
}

/// Converts the error of an aborted run. Size and time limits become usage errors,
/// database errors stay faults, and `other` converts the rest.
pub fn stopped(
    error: EVMError<Fault, InvalidTransaction>,
    other: &dyn Fn(String) -> Trouble,
) -> Trouble {
    match error {
        EVMError::Custom(reason)
            if reason.starts_with(TIMED_OUT) || grew_too_long(&reason) =>
        {
            Trouble::Usage(reason)
        }
        EVMError::Database(fault) => fault.into(),
        rest => other(format!("trace: {rest}")),
    }
}
