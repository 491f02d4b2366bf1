//! Recovery from a lost quorum. The remaining validators agree to overwrite storage
//! slots of the validator contract after a given block (`node/chain/validators.py`).

use alloy_primitives::{Address, B256, U256, address};
use revm::context_interface::JournalTr;
use serde_json::Value;

use crate::error::{Fault, Trouble};
use crate::evm::Machine;

const VALIDATORS: Address = address!("0x0000000000000000000000000000000000007101");

/// Storage writes that are applied at the start of the block after `parent`.
#[derive(Clone, Debug)]
pub struct Continuation {
    parent: B256,
    slots: Vec<(U256, U256)>,
}

/// Reads the continuations from `config.continued` in a genesis file.
pub fn of_genesis(genesis: &Value) -> Result<Vec<Continuation>, Trouble> {
    let listed = genesis["config"]["continued"].as_array();
    listed.into_iter().flatten().map(continuation).collect()
}

fn continuation(told: &Value) -> Result<Continuation, Trouble> {
    let wrong = || Trouble::Usage("genesis: a continuation is invalid".into());
    let parent = told["hash"].as_str().and_then(|text| text.parse().ok());
    let mut slots = Vec::new();
    for (slot, word) in told["storage"].as_object().ok_or_else(wrong)? {
        let word = word.as_str().and_then(|text| text.parse().ok());
        slots.push((slot.parse().map_err(|_| wrong())?, word.ok_or_else(wrong)?));
    }
    Ok(Continuation { parent: parent.ok_or_else(wrong)?, slots })
}

/// Applies the continuations for `parent` at the start of its child block.
pub fn apply(
    continuations: &[Continuation],
    parent: &B256,
    machine: &mut Machine<'_>,
) -> Result<(), Fault> {
    for continuation in
        continuations.iter().filter(|continuation| continuation.parent == *parent)
    {
        let journal = &mut machine.ctx.journaled_state;
        journal.load_account(VALIDATORS)?;
        journal.touch_account(VALIDATORS);
        for (slot, word) in &continuation.slots {
            journal.sload(VALIDATORS, *slot)?;
            journal.sstore(VALIDATORS, *slot, *word)?;
        }
        journal.commit_tx();
    }
    Ok(())
}
