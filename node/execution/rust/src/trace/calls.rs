//! geth's callTracer, which records the call tree, and 4byteTracer, which is derived
//! from it.
//!
//! Source: go-ethereum eth/tracers/native/call.go and 4byte.go.

use alloy_primitives::{Address, Bytes, Log, U256, hex};
use revm::bytecode::opcode::SELFDESTRUCT;
use revm::context::TxEnv;
use revm::context_interface::result::ExecutionResult;
use revm::interpreter::interpreter_types::{InputsTr, Jumps, LoopControl};
use revm::interpreter::{
    CallInput, CallInputs, CallOutcome, CallScheme, CreateInputs, CreateOutcome,
    CreateScheme, InstructionResult, Interpreter, InterpreterResult,
};
use revm::precompile::{PrecompileSpecId, Precompiles};
use revm::primitives::hardfork::SpecId;
use serde_json::{Map, Value, json};

use super::fault::Snapshot;
use super::revert::revert_reason;
use super::run::{MAX_BYTES, TOO_LARGE, end, flag, reason};
use crate::database::Context;
use crate::watch::Tracer;

/// Bytes that each call adds to the trace size, in addition to its data.
const CALL_BYTES: usize = 1_000;

/// A call or a creation.
struct Frame {
    parent: Option<usize>,
    kind: &'static str,
    from: Address,
    to: Address,
    value: U256,
    gas: u64,
    gas_used: u64,
    input: Bytes,
    output: Bytes,
    result: InstructionResult,
    /// The number of calls that this frame has made so far.
    calls: usize,
    logs: Vec<Value>,
    /// The number of logs in the block when this frame began.
    logs_before: usize,
    /// The state before this frame's latest instruction.
    latest: Option<Snapshot>,
    selfdestruct: Option<Selfdestruct>,
}

/// A SELFDESTRUCT, with the balance that it transfers and the beneficiary.
struct Selfdestruct {
    from: Address,
    beneficiary: Address,
    balance: U256,
}

/// Collects the call frames of a run, with each caller before its callees.
pub struct CallTracer {
    only_top: bool,
    with_logs: bool,
    frames: Vec<Frame>,
    open: Vec<usize>,
    /// The number of logs in the block so far, without those of failed frames.
    logs: usize,
    bytes: usize,
    /// The fork of the run.
    spec: SpecId,
}

impl CallTracer {
    pub fn new(options: &Value) -> Result<Self, String> {
        Ok(Self {
            only_top: flag(options, "onlyTopCall")?.unwrap_or_default(),
            with_logs: flag(options, "withLog")?.unwrap_or_default(),
            frames: Vec::new(),
            open: Vec::new(),
            logs: 0,
            bytes: 0,
            spec: SpecId::default(),
        })
    }

    /// Counts the logs of an earlier transaction of the block that is not traced.
    pub fn skip_logs(&mut self, count: usize) {
        self.logs += count;
    }

    /// Returns the call tree and resets the tracer for the request's next transaction.
    pub fn tree(&mut self, tx: &TxEnv, result: &ExecutionResult) -> Value {
        let mut frames = std::mem::take(&mut self.frames);
        if self.only_top {
            frames.truncate(1);
        }
        // A frame's logs are discarded if the frame or one of its ancestors failed.
        let mut is_undone = vec![false; frames.len()];
        for (at, frame) in frames.iter().enumerate() {
            is_undone[at] =
                !frame.result.is_ok() || frame.parent.is_some_and(|by| is_undone[by]);
        }
        let mut inner: Vec<Vec<Value>> = frames.iter().map(|_| Vec::new()).collect();
        while let Some(frame) = frames.pop() {
            let mut shown = frame.shown();
            let mut calls = inner.pop().unwrap_or_default();
            calls.reverse();
            if !self.only_top {
                calls.extend(frame.last_call());
            }
            if !calls.is_empty() {
                shown.insert("calls".into(), calls.into());
            }
            if !is_undone[frames.len()] && !frame.logs.is_empty() {
                shown.insert("logs".into(), frame.logs.into());
            }
            if let Some(parent) = frame.parent {
                inner[parent].push(shown.into());
                continue;
            }
            shown.insert("gas".into(), quantity(tx.gas_limit));
            shown.insert("gasUsed".into(), quantity(result.tx_gas_used()));
            return shown.into();
        }
        Value::Null
    }

    /// Counts calls by function selector and argument size, excluding precompiles, and
    /// resets the tracer for the next transaction.
    pub fn selectors(&mut self) -> Value {
        let precompiles = Precompiles::new(PrecompileSpecId::from_spec_id(self.spec));
        let mut counts = Map::new();
        for frame in self.frames.drain(..) {
            let is_function =
                !frame.kind.starts_with("CREATE") && !precompiles.contains(&frame.to);
            if let Some((selector, rest)) = frame.input.split_first_chunk::<4>()
                && is_function
            {
                let name = format!("0x{}-{}", hex::encode(selector), rest.len());
                let count = counts.entry(name).or_insert(0.into());
                *count = (count.as_u64().unwrap_or_default() + 1).into();
            }
        }
        counts.into()
    }

    fn enter(&mut self, frame: Frame) {
        if let Some(parent) = frame.parent {
            self.frames[parent].calls += 1;
        }
        self.bytes += CALL_BYTES + frame.input.len();
        self.open.push(self.frames.len());
        self.frames.push(frame);
    }

    fn leave(&mut self, ended: &InterpreterResult) -> Option<&mut Frame> {
        let frame = self.frames.get_mut(self.open.pop()?)?;
        self.bytes += ended.output.len();
        if !ended.result.is_ok() {
            self.logs = frame.logs_before;
        }
        frame.result = ended.result;
        frame.gas_used = ended.gas.total_gas_spent();
        frame.output = ended.output.clone();
        Some(frame)
    }

    fn current(&mut self) -> Option<&mut Frame> {
        self.frames.get_mut(*self.open.last()?)
    }
}

impl Frame {
    /// Returns the frame in geth's format, without its subcalls.
    fn shown(&self) -> Map<String, Value> {
        let mut shown = Map::new();
        let mut show = |name: &str, value: Value| shown.insert(name.into(), value);
        show("type", self.kind.into());
        show("from", data(self.from));
        show("gas", quantity(self.gas));
        show("input", data(&self.input));
        if self.kind != "STATICCALL" {
            show("value", format!("{:#x}", self.value).into());
        }
        let has_failed = !self.result.is_ok();
        if !has_failed || !self.kind.starts_with("CREATE") {
            show("to", data(self.to));
        }
        // A frame that reverts or cannot start keeps its remaining gas.
        let keeps_rest = !has_failed
            || self.result.is_revert()
            || self.result == InstructionResult::NonceOverflow;
        show("gasUsed", quantity(if keeps_rest { self.gas_used } else { self.gas }));
        if keeps_rest && !self.output.is_empty() {
            show("output", data(&self.output));
        }
        if has_failed {
            show("error", reason(self.result).into());
            if self.result == InstructionResult::Revert {
                if let Some(reason) = revert_reason(&self.output) {
                    show("revertReason", reason.into());
                }
            } else if let Some(latest) = &self.latest {
                show("fault", latest.to_json());
            }
        }
        shown
    }

    /// Returns the frame's SELFDESTRUCT, if any, as a call that transfers the balance.
    fn last_call(&self) -> Option<Value> {
        let Selfdestruct { from, beneficiary, balance } = self.selfdestruct.as_ref()?;
        Some(json!({
            "type": "SELFDESTRUCT",
            "from": data(from),
            "to": data(beneficiary),
            "value": format!("{balance:#x}"),
            "gas": "0x0",
            "gasUsed": "0x0",
            "input": "0x",
        }))
    }
}

fn quantity(value: u64) -> Value {
    format!("{value:#x}").into()
}

fn data(bytes: impl AsRef<[u8]>) -> Value {
    hex::encode_prefixed(bytes).into()
}

impl Tracer for CallTracer {
    fn step(&mut self, interpreter: &mut Interpreter, context: &mut Context<'_>) {
        if self.bytes > MAX_BYTES {
            return end(TOO_LARGE, interpreter, context);
        }
        if let Some(frame) = self.current() {
            frame.latest = Some(Snapshot::of(interpreter, context));
        }
        if interpreter.bytecode.opcode() == SELFDESTRUCT
            && let Ok(beneficiary) = interpreter.stack.peek(0)
        {
            let (from, beneficiary) = (
                interpreter.input.target_address(),
                Address::from_word(beneficiary.into()),
            );
            let account = context.journaled_state.state.get(&from);
            let balance = account.map_or(U256::ZERO, |account| account.info.balance);
            if let Some(frame) = self.current() {
                frame.selfdestruct = Some(Selfdestruct { from, beneficiary, balance });
            }
        }
    }

    fn step_end(&mut self, interpreter: &mut Interpreter, _: &mut Context<'_>) {
        let result = interpreter.bytecode.instruction_result();
        if result != Some(InstructionResult::SelfDestruct)
            && let Some(frame) = self.current()
        {
            frame.selfdestruct = None;
        }
    }

    fn call(&mut self, inputs: &CallInputs, context: &mut Context<'_>) {
        self.spec = context.cfg.spec;
        let parent = self.open.last().copied();
        let (kind, from, to) = match inputs.scheme {
            CallScheme::Call => ("CALL", inputs.caller, inputs.target_address),
            CallScheme::StaticCall => {
                ("STATICCALL", inputs.caller, inputs.target_address)
            }
            CallScheme::CallCode => {
                ("CALLCODE", inputs.target_address, inputs.bytecode_address)
            }
            CallScheme::DelegateCall => {
                ("DELEGATECALL", inputs.target_address, inputs.bytecode_address)
            }
        };
        // A DELEGATECALL inherits the value of its parent call.
        let value = match parent {
            Some(at) if kind == "DELEGATECALL" => self.frames[at].value,
            _ => inputs.call_value(),
        };
        let input = match &inputs.input {
            CallInput::Bytes(bytes) => bytes.clone(),
            shared => Bytes::copy_from_slice(&shared.as_bytes(context)),
        };
        self.enter(Frame {
            parent,
            kind,
            from,
            to,
            value,
            gas: inputs.gas_limit,
            gas_used: 0,
            input,
            output: Bytes::new(),
            result: InstructionResult::Stop,
            calls: 0,
            logs: Vec::new(),
            logs_before: self.logs,
            latest: None,
            selfdestruct: None,
        });
    }

    fn call_end(&mut self, outcome: &CallOutcome) {
        self.leave(&outcome.result);
    }

    fn create(&mut self, inputs: &CreateInputs, context: &mut Context<'_>) {
        let creator = context.journaled_state.state.get(&inputs.caller());
        let nonce = creator.map_or(0, |account| account.info.nonce);
        let is_salted = matches!(inputs.scheme(), CreateScheme::Create2 { .. });
        self.enter(Frame {
            parent: self.open.last().copied(),
            kind: if is_salted { "CREATE2" } else { "CREATE" },
            from: inputs.caller(),
            to: inputs.created_address(nonce),
            value: inputs.value(),
            gas: inputs.gas_limit(),
            gas_used: 0,
            input: inputs.init_code().clone(),
            output: Bytes::new(),
            result: InstructionResult::Stop,
            calls: 0,
            logs: Vec::new(),
            logs_before: self.logs,
            latest: None,
            selfdestruct: None,
        });
    }

    fn create_end(&mut self, outcome: &CreateOutcome) {
        let Some(frame) = self.leave(&outcome.result) else {
            return;
        };
        match outcome.address {
            Some(address) => frame.to = address,
            // This is how revm ends a creation whose creator has reached the maximum
            // nonce.
            None if frame.result == InstructionResult::Return => {
                frame.result = InstructionResult::NonceOverflow;
            }
            None => {}
        }
    }

    fn log(&mut self, log: Log) {
        if !self.with_logs {
            return;
        }
        let index = self.logs;
        self.logs += 1;
        if let Some(frame) = self.current() {
            let topics = log.topics().iter().map(data);
            let shown = json!({
                "address": data(log.address),
                "topics": topics.collect::<Vec<_>>(),
                "data": data(&log.data.data),
                "index": format!("{index:#x}"),
                "position": format!("{:#x}", frame.calls),
            });
            frame.logs.push(shown);
        }
    }
}
