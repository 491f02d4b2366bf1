//! Brief calls, by which pages read contracts: run with little gas, and not again while
//! the storage that they read stays as it was.
//!
//! Every block makes a new state, but changes little of what a shop's page shows. A call
//! that reads nothing but its contract's storage returns the same in any state, of any
//! chain, with that code and those words. Looking them up takes a fraction of a run.

use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use alloy_primitives::{Address, B256, Bytes, U256};
use revm::bytecode::opcode::{
    BALANCE, BLOCKHASH, CALL, CALLCODE, CREATE, CREATE2, DELEGATECALL, EXTCODECOPY,
    EXTCODEHASH, EXTCODESIZE, GAS, POP, SELFDESTRUCT, STATICCALL,
};
use revm::primitives::hardfork::SpecId;

use crate::database::Fast;
use crate::error::{Fault, Trouble};
use crate::machine::Env;
use crate::scratch::{Call, INVALID_OPCODE, Outcome};
use crate::state::{Account, slot_of};
use crate::view::View;

/// What lets a run go another way with more gas, although it had enough.
const SEEING_GAS: [u8; 7] =
    [GAS, CALL, CALLCODE, DELEGATECALL, STATICCALL, CREATE, CREATE2];
const SEEING_ACCOUNTS: [u8; 5] =
    [BALANCE, EXTCODESIZE, EXTCODECOPY, EXTCODEHASH, SELFDESTRUCT];
/// The whole row of instructions that tell of the block, with those of later forks.
const SEEING_BLOCK: std::ops::Range<u8> = BLOCKHASH..POP;
/// How code begins that names another account's (EIP-7702).
const DELEGATION: u8 = 0xef;
/// With more, all are forgotten.
const MAX_KEPT: usize = 256;
/// Of one: its input, output and words.
const MAX_KEPT_BYTES: usize = 16 << 10;

/// All but storage that the result depends on.
#[derive(PartialEq, Eq, Hash)]
struct Question {
    spec: SpecId,
    sender: Address,
    to: Address,
    code_hash: B256,
    data: Bytes,
    gas: u64,
}

struct Answer {
    output: Bytes,
    /// What was read, by the hash of its slot.
    words: Vec<(B256, U256)>,
}

static KEPT: LazyLock<Mutex<Fast<Question, Arc<Answer>>>> =
    LazyLock::new(Mutex::default);

impl View {
    /// What a free call returns with its gas, and would with any more; nothing if it fails,
    /// or if that is not sure. Precompiles are left out: they take long for their gas.
    pub fn output_with_any_gas(
        &self,
        call: &Call,
        env: Env,
    ) -> Result<Option<Bytes>, Trouble> {
        let fork = self.fork(&env)?;
        let is_brief = |to: &_| call.gas_price == 0 && !fork.precompiles().contains(to);
        let Some(to) = call.to.filter(is_brief) else {
            return Ok(None);
        };
        if is_plain(call) && self.store().remote.is_none() {
            let contract = self.account(&to)?;
            let question = Question {
                spec: fork.spec,
                sender: call.sender,
                to,
                code_hash: contract.code_hash,
                data: call.data.clone(),
                gas: call.gas,
            };
            if let Some(output) = find(&question, &contract)? {
                return Ok(Some(output));
            }
            let seeing = SEEING_BLOCK.chain(SEEING_ACCOUNTS).chain(SEEING_GAS);
            let (outcome, words) = self.scratch(env.clone())?.without(call, seeing)?;
            if outcome.error.is_empty() && self.code(&to)?.first() != Some(&DELEGATION)
            {
                keep(question, Answer { output: outcome.output.clone(), words });
            }
            if outcome.error != INVALID_OPCODE {
                return Ok(output_of(outcome));
            }
        }
        Ok(output_of(self.scratch(env)?.without(call, SEEING_GAS)?.0))
    }
}

fn is_plain(call: &Call) -> bool {
    call.value.is_zero()
        && call.blob_fee == 0
        && call.access_list.is_empty()
        && call.authorizations.is_empty()
        && call.blob_hashes.is_empty()
}

fn output_of(outcome: Outcome) -> Option<Bytes> {
    outcome.error.is_empty().then_some(outcome.output)
}

fn find(question: &Question, contract: &Account) -> Result<Option<Bytes>, Fault> {
    let kept =
        KEPT.lock().unwrap_or_else(PoisonError::into_inner).get(question).cloned();
    let Some(answer) = kept else {
        return Ok(None);
    };
    for (hash, word) in &answer.words {
        if slot_of(contract, hash)? != *word {
            return Ok(None);
        }
    }
    Ok(Some(answer.output.clone()))
}

fn keep(question: Question, answer: Answer) {
    let words = size_of_val(&answer.words[..]);
    if question.data.len() + answer.output.len() + words <= MAX_KEPT_BYTES {
        let mut kept = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
        if kept.len() == MAX_KEPT {
            kept.clear();
        }
        kept.insert(question, Arc::new(answer));
    }
}
