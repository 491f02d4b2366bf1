//! Records the machine state before an instruction, in case that instruction fails.
//!
//! revm and geth check an instruction in different orders, so they may report different
//! errors and gas costs for it. The tracers therefore add this record to a failed step
//! or frame, under the key "fault". `node/execution/faults.py` describes its fields,
//! and derives geth's error and gas cost from them for both executors.

use alloy_primitives::{Address, U256};
use revm::Database;
use revm::bytecode::opcode::{
    BALANCE, CALL, CALLCODE, DELEGATECALL, EXTCODECOPY, EXTCODEHASH, EXTCODESIZE,
    RETURN, SELFDESTRUCT, SLOAD, SSTORE, STATICCALL,
};
use revm::context_interface::Cfg;
use revm::interpreter::Interpreter;
use revm::interpreter::interpreter_types::{InputsTr, Jumps, RuntimeFlag};
use revm::primitives::hardfork::SpecId;
use serde_json::{Value, json};

use crate::database::Context;

/// The number of operands of CALL, which has the most.
const OPERANDS: usize = 7;
/// The hard forks after London, in the order of `node/chain/hardforks.py`.
const FORKS: [SpecId; 5] =
    [SpecId::MERGE, SpecId::SHANGHAI, SpecId::CANCUN, SpecId::PRAGUE, SpecId::OSAKA];

/// The facts that decide whether and how an instruction fails.
#[derive(Default)]
pub struct Snapshot {
    opcode: u8,
    pub gas: u64,
    stack_size: usize,
    /// The top of the stack, topmost first.
    operands: [U256; OPERANDS],
    memory_bytes: usize,
    is_static: bool,
    is_cold: bool,
    original: U256,
    current: U256,
    returns_ef: bool,
    spec: SpecId,
    max_code_bytes: usize,
    max_initcode_bytes: usize,
}

impl Snapshot {
    /// Records the state before the interpreter's next instruction.
    pub fn of(interpreter: &Interpreter, context: &mut Context<'_>) -> Self {
        let stack = interpreter.stack.data();
        let mut found = Self {
            opcode: interpreter.bytecode.opcode(),
            gas: interpreter.gas.remaining(),
            stack_size: stack.len(),
            memory_bytes: interpreter.memory.len(),
            is_static: interpreter.runtime_flag.is_static(),
            spec: context.cfg.spec,
            max_code_bytes: context.cfg.max_code_size(),
            max_initcode_bytes: context.cfg.max_initcode_size(),
            ..Self::default()
        };
        for (operand, word) in found.operands.iter_mut().zip(stack.iter().rev()) {
            *operand = *word;
        }
        let [first, second, ..] = found.operands;
        match found.opcode {
            _ if stack.is_empty() => {}
            SLOAD | SSTORE => {
                let at = interpreter.input.target_address();
                found.is_cold = is_cold_slot(context, at, first);
                if found.opcode == SSTORE {
                    (found.original, found.current) = slot_values(context, at, first);
                }
            }
            BALANCE | EXTCODESIZE | EXTCODECOPY | EXTCODEHASH | SELFDESTRUCT => {
                found.is_cold = is_cold_account(context, first);
            }
            CALL | CALLCODE | DELEGATECALL | STATICCALL => {
                found.is_cold = is_cold_account(context, second);
            }
            RETURN if !second.is_zero() => {
                let memory = interpreter.memory.context_memory();
                let byte = memory.get(first.saturating_to::<usize>());
                found.returns_ef = byte == Some(&0xef);
            }
            _ => {}
        }
        found
    }

    pub fn to_json(&self) -> Value {
        let word = |word: &U256| format!("{word:#x}");
        let operands = self.operands.iter().take(self.stack_size).map(word);
        let forks = FORKS.iter().filter(|fork| self.spec.is_enabled_in(**fork));
        json!({
            "opcode": self.opcode,
            "gas": self.gas,
            "stack_size": self.stack_size,
            "operands": operands.collect::<Vec<_>>(),
            "memory_bytes": self.memory_bytes,
            "is_static": self.is_static,
            "is_cold": self.is_cold,
            "original": word(&self.original),
            "current": word(&self.current),
            "returns_ef": self.returns_ef,
            "fork": forks.count(),
            "max_code_bytes": self.max_code_bytes,
            "max_initcode_bytes": self.max_initcode_bytes,
        })
    }
}

fn is_cold_account(context: &Context<'_>, word: U256) -> bool {
    let (journal, at) =
        (&context.journaled_state.inner, Address::from_word(word.into()));
    let account = journal.state.get(&at);
    account.is_none_or(|account| account.is_cold_transaction_id(journal.transaction_id))
        && journal.warm_addresses.is_cold(&at)
}

fn is_cold_slot(context: &Context<'_>, at: Address, slot: U256) -> bool {
    let journal = &context.journaled_state.inner;
    let held = journal.state.get(&at).and_then(|account| account.storage.get(&slot));
    held.is_none_or(|held| held.is_cold_transaction_id(journal.transaction_id))
        && !journal.warm_addresses.is_storage_warm(&at, &slot)
}

/// Returns a slot's value before the transaction and now, without making it warm.
pub fn slot_values(context: &mut Context<'_>, at: Address, slot: U256) -> (U256, U256) {
    let journal = &mut context.journaled_state;
    let account = journal.inner.state.get(&at);
    if let Some(held) = account.and_then(|account| account.storage.get(&slot)) {
        return (held.original_value, held.present_value);
    }
    if account.is_none_or(|account| account.is_created()) {
        return (U256::ZERO, U256::ZERO);
    }
    // A database fault is reported when the instruction itself reads the slot.
    let stored = journal.database.storage(at, slot).unwrap_or_default();
    (stored, stored)
}
