//! Records the accounts and slots that a run references, as geth's prestateTracer does.
//!
//! This differs from what revm loads. revm loads a slot even if the instruction then
//! runs out of gas, and it loads the targets of delegations, including those that the
//! transaction itself created. Source: go-ethereum eth/tracers/native/prestate.go.

use std::collections::BTreeSet;

use alloy_primitives::{Address, B256, TxKind, U256};
use revm::Database;
use revm::bytecode::opcode::{
    BALANCE, CALL, CALLCODE, DELEGATECALL, EXTCODECOPY, EXTCODEHASH, EXTCODESIZE,
    SELFDESTRUCT, SLOAD, SSTORE, STATICCALL,
};
use revm::context::TxEnv;
use revm::context_interface::transaction::AuthorizationTr;
use revm::interpreter::interpreter_types::{InputsTr, Jumps, LoopControl};
use revm::interpreter::{CreateInputs, Interpreter};
use revm::state::{AccountInfo, EvmState};

use crate::database::Context;
use crate::error::Fault;
use crate::watch::Tracer;

pub fn unread(error: impl std::fmt::Display) -> Fault {
    Fault::new(format!("trace: {error}"))
}

/// The account or slot that an instruction references. It is recorded after the
/// instruction has run.
enum Wanted {
    Account(Address),
    Called(Address),
    Slot(Address, U256),
}

/// Collects the accounts and slots that one run references.
#[derive(Default)]
pub struct Naming {
    wanted: Option<Wanted>,
    accounts: BTreeSet<Address>,
    called: BTreeSet<Address>,
    slots: BTreeSet<(Address, U256)>,
}

impl Naming {
    /// Creates a collector that starts with the accounts that the transaction itself
    /// references. `before` is the state that it runs on.
    pub fn of<DB: Database>(
        tx: &TxEnv,
        coinbase: Address,
        before: &mut DB,
    ) -> Result<Self, Fault> {
        let mut accounts = BTreeSet::from([tx.caller, coinbase]);
        if let TxKind::Call(to) = tx.kind {
            accounts.insert(to);
            accounts.extend(delegate_at(before, to)?);
        }
        let signers =
            tx.authorization_list.iter().filter_map(|signed| signed.authority());
        accounts.extend(signers);
        Ok(Self {
            wanted: None,
            accounts,
            called: BTreeSet::new(),
            slots: BTreeSet::new(),
        })
    }

    /// Returns the referenced accounts and the delegation targets of the called ones.
    /// `after` is the state after the run.
    pub fn accounts(&self, after: &EvmState) -> BTreeSet<Address> {
        let delegates =
            self.called.iter().filter_map(|at| delegate(&after.get(at)?.info));
        self.accounts.iter().chain(&self.called).copied().chain(delegates).collect()
    }

    pub fn has_slot(&self, at: Address, slot: U256) -> bool {
        self.slots.contains(&(at, slot))
    }
}

/// Returns the address to which an account delegates its code (EIP-7702), if any.
fn delegate(info: &AccountInfo) -> Option<Address> {
    info.code.as_ref().and_then(|code| code.eip7702_address())
}

fn delegate_at<DB: Database>(
    db: &mut DB,
    at: Address,
) -> Result<Option<Address>, Fault> {
    let Some(info) = db.basic(at).map_err(unread)? else {
        return Ok(None);
    };
    if info.code.is_some() || info.is_empty_code_hash() {
        return Ok(delegate(&info));
    }
    Ok(db.code_by_hash(info.code_hash).map_err(unread)?.eip7702_address())
}

fn wanted(interpreter: &Interpreter) -> Option<Wanted> {
    let stack = &interpreter.stack;
    let address = |word: U256| Address::from_word(B256::from(word));
    match interpreter.bytecode.opcode() {
        SLOAD | SSTORE => {
            let at = interpreter.input.target_address();
            Some(Wanted::Slot(at, stack.peek(0).ok()?))
        }
        BALANCE | EXTCODECOPY | EXTCODEHASH | EXTCODESIZE | SELFDESTRUCT => {
            Some(Wanted::Account(address(stack.peek(0).ok()?)))
        }
        CALL | CALLCODE | DELEGATECALL | STATICCALL => {
            Some(Wanted::Called(address(stack.peek(1).ok()?)))
        }
        _ => None,
    }
}

impl Tracer for Naming {
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut Context<'_>) {
        self.wanted = wanted(interpreter);
    }

    fn step_end(&mut self, interpreter: &mut Interpreter, _: &mut Context<'_>) {
        let result = interpreter.bytecode.instruction_result();
        if result.is_some_and(|result| result.is_halt()) {
            return;
        }
        match self.wanted.take() {
            Some(Wanted::Account(at)) => {
                self.accounts.insert(at);
            }
            Some(Wanted::Called(at)) => {
                self.called.insert(at);
            }
            Some(Wanted::Slot(at, slot)) => {
                self.slots.insert((at, slot));
            }
            None => {}
        }
    }

    fn create(&mut self, inputs: &CreateInputs, context: &mut Context<'_>) {
        let creator = context.journaled_state.state.get(&inputs.caller());
        let nonce = creator.map_or(0, |account| account.info.nonce);
        self.accounts.insert(inputs.created_address(nonce));
    }
}
