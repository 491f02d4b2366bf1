//! Notes what an execution depended on, so that a dev chain repeats or traces it only if
//! that can change something. `Observed` in `node/execution/executor.py` defines the bits.

use alloy_primitives::{Address, address};
use revm::bytecode::opcode::{BALANCE, BASEFEE, GASPRICE, TIMESTAMP};
use revm::interpreter::instructions::{block_info, host, tx_info};
use revm::interpreter::interpreter::EthInterpreter;
use revm::interpreter::{
    CallInputs, Instruction, InstructionContext, InstructionExecResult,
};
use revm::precompile::Precompiles;

use crate::database::Context;

pub const SENDER_BALANCE: u8 = 1;
pub const FEES: u8 = 2;
pub const TIME: u8 = 4;
pub const CONSOLE: u8 = 8;
pub const ABSENT_PRECOMPILE: u8 = 16;
pub const HALT: u8 = 32;

const CONSOLE_ADDRESS: Address = address!("0x000000000000000000636F6e736F6c652e6c6f67");
const LAST_PRECOMPILE: Address = address!("0x0000000000000000000000000000000000000100");

type Step<'s, 'a> = InstructionContext<'s, Context<'a>, EthInterpreter>;

/// Adds bits to those of the running transaction.
pub fn note(context: &mut Context<'_>, bits: u8) {
    context.journaled_state.database.state().observed |= bits;
}

/// Notes a call of console.log, or of a precompile that is not among those `present`.
pub fn note_call(context: &mut Context<'_>, call: &CallInputs, present: &Precompiles) {
    let called = call.bytecode_address;
    if called == CONSOLE_ADDRESS {
        note(context, CONSOLE);
    } else if called <= LAST_PRECOMPILE && !present.contains(&called) {
        note(context, ABSENT_PRECOMPILE);
    }
}

/// Returns the opcodes that replace revm's, in order to note what they read.
pub fn instructions<'a>() -> [(u8, Instruction<EthInterpreter, Context<'a>>); 4] {
    [
        (BALANCE, Instruction::new(read_balance)),
        (BASEFEE, Instruction::new(read_base_fee)),
        (GASPRICE, Instruction::new(read_gas_price)),
        (TIMESTAMP, Instruction::new(read_time)),
    ]
}

fn read_balance(step: Step<'_, '_>) -> InstructionExecResult {
    let operand = step.interpreter.stack.peek(0).unwrap_or_default();
    if Address::from_word(operand.into()) == step.host.tx.caller {
        note(step.host, SENDER_BALANCE);
    }
    host::balance(step)
}

fn read_base_fee(step: Step<'_, '_>) -> InstructionExecResult {
    note(step.host, FEES);
    block_info::basefee(step)
}

fn read_gas_price(step: Step<'_, '_>) -> InstructionExecResult {
    note(step.host, FEES);
    tx_info::gasprice(step)
}

fn read_time(step: Step<'_, '_>) -> InstructionExecResult {
    note(step.host, TIME);
    block_info::timestamp(step)
}
