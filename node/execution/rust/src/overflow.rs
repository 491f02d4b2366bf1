//! Keeps ether from being lost or created when a balance would exceed 256 bits.
//!
//! Ethereum leaves this case undefined, but a genesis or a dev chain can hold that much.
//! revm debits the sender of such a transfer and never undoes it, and lets SELFDESTRUCT
//! wrap around. Here the frame fails and nothing moves, as in the reference executor.

use alloy_primitives::{Address, U256};
use revm::context_interface::Transaction;
use revm::handler::FrameResult;
use revm::interpreter::instructions::host;
use revm::interpreter::interpreter::EthInterpreter;
use revm::interpreter::interpreter_action::FrameInit;
use revm::interpreter::{
    CallOutcome, FrameInput, InstructionContext, InstructionExecResult,
    InstructionResult,
};
use revm::primitives::constants::CALL_STACK_LIMIT;

use crate::database::Context;
use crate::observed::{SENDER_BALANCE, note};

/// Returns the balance of an account that the transaction has already loaded.
fn balance(context: &Context<'_>, address: Address) -> U256 {
    let account = context.journaled_state.state.get(&address);
    account.map_or(U256::ZERO, |account| account.info.balance)
}

/// Returns the most that an account may hold. The transaction's sender must leave room
/// for the refund of its unused gas.
fn max_balance(context: &Context<'_>, address: Address) -> U256 {
    if address != context.tx.caller {
        return U256::MAX;
    }
    let price = context.tx.effective_gas_price(context.block.basefee.into());
    U256::MAX - U256::from(context.tx.gas_limit) * U256::from(price)
}

/// Notes a payment that brings the balance of the transaction's sender near to an
/// overflow, because the fee may then decide whether it overflows.
pub fn note_payment(context: &mut Context<'_>, recipient: Address, value: U256) {
    if recipient == context.tx.caller
        && balance(context, recipient).saturating_add(value).bit(255)
    {
        note(context, SENDER_BALANCE);
    }
}

/// Returns the failed result of a call whose recipient cannot hold the value.
pub fn failed_call(context: &Context<'_>, init: &FrameInit) -> Option<FrameResult> {
    let FrameInput::Call(call) = &init.frame_input else {
        return None;
    };
    let value = call.transfer_value().filter(|value| !value.is_zero())?;
    let recipient = call.target_address;
    let total = balance(context, recipient).checked_add(value);
    if total.is_some_and(|total| total <= max_balance(context, recipient)) {
        return None;
    }
    let would_transfer = init.depth <= CALL_STACK_LIMIT as usize
        && call.caller != recipient
        && balance(context, call.caller) >= value;
    if !would_transfer {
        return None;
    }
    let output_range = call.return_memory_offset.clone();
    let mut outcome =
        CallOutcome::new_oog(call.gas_limit, output_range, call.reservoir);
    outcome.result.result = InstructionResult::OverflowPayment;
    Some(FrameResult::Call(outcome))
}

/// Implements SELFDESTRUCT, and fails if the beneficiary cannot hold the balance.
pub fn selfdestruct(
    context: InstructionContext<'_, Context<'_>, EthInterpreter>,
) -> InstructionExecResult {
    let InstructionContext { interpreter, host } = context;
    let contract = interpreter.input.target_address;
    let operand = interpreter.stack.peek(0).unwrap_or_default();
    let beneficiary = Address::from_word(operand.into());
    let value = balance(host, contract);
    note_payment(host, beneficiary, value);
    let result =
        host::selfdestruct(InstructionContext { interpreter, host: &mut *host });
    if result != Err(InstructionResult::SelfDestruct) || beneficiary == contract {
        return result;
    }
    // The sum has wrapped around if it is below the value. Failing the frame undoes it.
    let total = balance(host, beneficiary);
    if total < value || total > max_balance(host, beneficiary) {
        return Err(InstructionResult::OverflowPayment);
    }
    result
}
