//! geth's struct logger: every instruction with its gas, stack and storage.
//!
//! Source: go-ethereum eth/tracers/logger/logger.go.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::Write;

use alloy_primitives::{Address, U256};
use revm::JournalEntry;
use revm::bytecode::opcode::{
    CLZ, DUPN, EXCHANGE, OpCode, SLOAD, SLOTNUM, SSTORE, SWAPN,
};
use revm::context_interface::result::ExecutionResult;
use revm::interpreter::interpreter_types::{
    InputsTr, Jumps, LegacyBytecode, LoopControl,
};
use revm::interpreter::{
    CallInputs, CallOutcome, CreateInputs, CreateOutcome, FrameInput, Interpreter,
    InterpreterAction,
};
use revm::primitives::hardfork::SpecId;
use serde_json::Value;

use super::fault::{Snapshot, slot_values};
use super::run::{MAX_BYTES, TOO_LARGE, TOO_LONG, end, flag};
use crate::database::Context;
use crate::json::{Object, write_data};
use crate::watch::Tracer;

/// Maximum number of steps in one trace, as in the reference executor.
const MAX_STEPS: usize = 500_000;
const WORD_BYTES: usize = 32;
/// The gas refund for an authorization by an existing account (EIP-7702).
const AUTHORIZATION_REFUND: i64 = 12_500;
/// Opcodes that revm can name but that do not exist in Prague.
const LATER: [u8; 5] = [CLZ, SLOTNUM, DUPN, SWAPN, EXCHANGE];

/// geth's options that select which parts of a step are logged.
struct Shown {
    /// The maximum number of steps to log, or 0 for no limit.
    limit: usize,
    /// The number of steps before the first logged one. This option is not in geth.
    skip_steps: Option<usize>,
    has_stack: bool,
    has_memory: bool,
    has_return_data: bool,
    has_storage: bool,
}

/// Logs the machine state before each instruction, and the instruction's gas cost.
pub struct StructLogger {
    shown: Shown,
    steps: usize,
    /// The steps so far, as JSON.
    out: Vec<u8>,
    /// The bytes of stack, memory and data logged so far.
    bytes: usize,
    /// The transaction's refund counter.
    refund: i64,
    /// The refund counter at the start of each open frame.
    frames: Vec<i64>,
    /// The state before the current instruction, if that instruction is logged.
    running: Option<Snapshot>,
    storage: HashMap<Address, BTreeMap<U256, U256>>,
}

impl StructLogger {
    pub fn new(options: &Value) -> Result<Self, String> {
        let is_wanted = |name: &str| {
            let is_left_out = flag(options, &format!("disable{name}"))?;
            let default = is_left_out.is_some_and(|is_left_out| !is_left_out);
            Ok::<_, String>(flag(options, &format!("enable{name}"))?.unwrap_or(default))
        };
        let step_count = |name: &str| match &options[name] {
            Value::Null => Ok(None),
            value => match value.as_u64() {
                Some(count) => Ok(Some(usize::try_from(count).unwrap_or(usize::MAX))),
                None => Err(format!("{name} is {value}, not a number of steps")),
            },
        };
        let shown = Shown {
            limit: step_count("limit")?.unwrap_or(0),
            skip_steps: step_count("skipSteps")?,
            has_stack: !flag(options, "disableStack")?.unwrap_or_default(),
            has_memory: is_wanted("Memory")?,
            has_return_data: is_wanted("ReturnData")?,
            has_storage: !flag(options, "disableStorage")?.unwrap_or_default(),
        };
        Ok(Self {
            shown,
            steps: 0,
            out: Vec::new(),
            bytes: 0,
            refund: 0,
            frames: Vec::new(),
            running: None,
            storage: HashMap::new(),
        })
    }

    /// Returns the JSON trace and resets the logger for the request's next transaction.
    pub fn answer(&mut self, result: &ExecutionResult) -> String {
        let mut text = Vec::with_capacity(self.out.len() + 200);
        let mut object = Object::begin(&mut text);
        object.plain("gas", result.tx_gas_used());
        object.plain("failed", !result.is_success());
        object.data("returnValue", result.output().map_or(&[], |data| data));
        if self.shown.skip_steps.is_some() {
            object.plain("stepCount", self.steps);
        }
        object.name("structLogs");
        object.out.push(b'[');
        object.out.append(&mut self.out);
        object.out.push(b']');
        object.end();
        self.steps = 0;
        self.storage.clear();
        String::from_utf8(text).unwrap_or_default()
    }

    fn enter(&mut self, context: &Context<'_>) {
        let is_first = self.frames.is_empty();
        self.frames.push(if is_first { initial_refund(context) } else { self.refund });
    }

    fn count_refund(&mut self, interpreter: &Interpreter) {
        self.refund = self.frames.last().unwrap_or(&0) + interpreter.gas.refunded();
    }

    fn write(&mut self, interpreter: &Interpreter, context: &mut Context<'_>) {
        let shown = &self.shown;
        let opcode = interpreter.bytecode.opcode();
        if !self.out.is_empty() {
            self.out.push(b',');
        }
        let mut step = Object::begin(&mut self.out);
        step.plain("pc", interpreter.bytecode.pc());
        let is_osaka = context.cfg.spec.is_enabled_in(SpecId::OSAKA);
        let is_later = LATER.contains(&opcode) && !(is_osaka && opcode == CLZ);
        match OpCode::new(opcode).filter(|_| !is_later) {
            Some(known) => step.text("op", known.as_str()),
            None => step.text("op", format_args!("opcode {opcode:#x} not defined")),
        }
        step.plain("gas", interpreter.gas.remaining());
        step.plain("depth", self.frames.len());
        if shown.has_stack {
            let stack = interpreter.stack.data();
            self.bytes += stack.len() * WORD_BYTES;
            step.list("stack", stack, |out, word| {
                let _ = write!(out, "\"{word:#x}\"");
            });
        }
        if shown.has_memory && interpreter.memory.len() > 0 {
            let memory = interpreter.memory.context_memory();
            self.bytes += memory.len();
            step.list("memory", memory.chunks(WORD_BYTES), write_data);
        }
        let returned = interpreter.return_data.0.as_ref();
        if shown.has_return_data && !returned.is_empty() {
            self.bytes += returned.len();
            step.data("returnData", returned);
        }
        if shown.has_storage
            && let Some((slot, word)) = used_slot(interpreter, context)
        {
            let slots =
                self.storage.entry(interpreter.input.target_address()).or_default();
            slots.insert(slot, word);
            self.bytes += slots.len() * 2 * WORD_BYTES;
            step.name("storage");
            let mut storage = Object::begin(step.out);
            for (slot, word) in slots {
                storage.text(&format!("{slot:#066x}"), format_args!("{word:#066x}"));
            }
            storage.end();
        }
    }
}

/// Returns the slot and the value that an SLOAD reads or an SSTORE writes.
fn used_slot(
    interpreter: &Interpreter,
    context: &mut Context<'_>,
) -> Option<(U256, U256)> {
    let stack = &interpreter.stack;
    let slot = stack.peek(0).ok()?;
    match interpreter.bytecode.opcode() {
        SSTORE => Some((slot, stack.peek(1).ok()?)),
        SLOAD => {
            let at = interpreter.input.target_address();
            Some((slot, slot_values(context, at, slot).1))
        }
        _ => None,
    }
}

/// Returns the refund for a transaction's authorizations. Before the first frame, only
/// authorizations have changed any code.
fn initial_refund(context: &Context<'_>) -> i64 {
    let journal = &context.journaled_state.inner;
    let mut changed = HashSet::from([context.tx.caller]);
    let refunded = journal.journal.iter().filter(|entry| {
        let JournalEntry::CodeChange { address, .. } = entry else {
            return false;
        };
        let account = journal.state.get(address);
        !changed.insert(*address)
            || account.is_some_and(|account| !account.is_loaded_as_not_existing())
    });
    refunded.count() as i64 * AUTHORIZATION_REFUND
}

/// Returns the gas that the latest instruction passes to a contract creation. geth
/// counts the gas that is passed to a call as a cost, but not this gas.
fn gas_for_creation(interpreter: &mut Interpreter) -> u64 {
    match interpreter.bytecode.action() {
        Some(InterpreterAction::NewFrame(FrameInput::Create(inputs))) => {
            inputs.gas_limit()
        }
        _ => 0,
    }
}

/// Returns whether the code is empty. geth logs no steps then, but revm runs empty
/// initcode.
fn is_empty(interpreter: &Interpreter) -> bool {
    interpreter.bytecode.bytecode_len() == 0
}

impl Tracer for StructLogger {
    fn step(&mut self, interpreter: &mut Interpreter, context: &mut Context<'_>) {
        if is_empty(interpreter) {
            return;
        }
        self.steps += 1;
        let logged = self.steps.saturating_sub(self.shown.skip_steps.unwrap_or(0));
        if logged == 0 {
            return self.count_refund(interpreter);
        }
        if self.shown.limit != 0 && logged > self.shown.limit {
            return;
        }
        if logged > MAX_STEPS {
            return end(TOO_LONG, interpreter, context);
        }
        self.write(interpreter, context);
        if self.bytes > MAX_BYTES {
            return end(TOO_LARGE, interpreter, context);
        }
        self.count_refund(interpreter);
        self.running = Some(Snapshot::of(interpreter, context));
    }

    fn step_end(&mut self, interpreter: &mut Interpreter, _: &mut Context<'_>) {
        let Some(before) = self.running.take() else {
            return;
        };
        let result = interpreter.bytecode.instruction_result();
        let has_failed = result.is_some_and(|result| result.is_halt());
        if !has_failed {
            self.count_refund(interpreter);
        }
        let left =
            interpreter.gas.remaining().saturating_add(gas_for_creation(interpreter));
        let mut step = Object::resume(&mut self.out);
        step.plain("gasCost", before.gas.saturating_sub(left));
        if self.refund != 0 {
            step.plain("refund", self.refund);
        }
        if has_failed {
            step.plain("fault", before.to_json());
        }
        step.end();
    }

    fn call(&mut self, _: &CallInputs, context: &mut Context<'_>) {
        self.enter(context);
    }

    fn call_end(&mut self, _: &CallOutcome) {
        self.frames.pop();
    }

    fn create(&mut self, _: &CreateInputs, context: &mut Context<'_>) {
        self.enter(context);
    }

    fn create_end(&mut self, _: &CreateOutcome) {
        self.frames.pop();
    }
}
