//! Computes a transaction's access list as the JSON object {address: [slot]}.
//!
//! The list contains the transaction's own entries, plus the accounts and slots that
//! its instructions reference, even in failed calls. Addresses that are always warm are
//! omitted.
//! Source: go-ethereum `eth/tracers/logger/access_list_tracer.go`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use alloy_primitives::{Address, B256, TxKind, U256};
use revm::Database;
use revm::bytecode::opcode;
use revm::context::TxEnv;
use revm::context_interface::transaction::{
    AccessList, AccessListItem, AuthorizationTr,
};
use revm::interpreter::Interpreter;
use revm::interpreter::interpreter_types::{InputsTr, Jumps};
use serde_json::Value;

use super::touched::unread;
use crate::database::Context;
use crate::error::Fault;
use crate::machine::{Env, Fork};
use crate::watch::Tracer;

/// The tracer name that selects access list collection.
pub const NAME: &str = "accessTracer";
/// Minimum stack depth at which a call opcode is recorded, though calls need more
/// operands.
const CALL_OPERANDS: usize = 5;

/// Collects the access list of one run.
#[derive(Default)]
pub struct Accesses {
    warm: HashSet<Address>,
    named: BTreeMap<Address, BTreeSet<U256>>,
}

impl Accesses {
    /// Creates a collector for a transaction; `before` is the state that it runs on.
    pub fn of<DB: Database>(
        tx: &TxEnv,
        env: &Env,
        fork: Fork,
        before: &mut DB,
    ) -> Result<Self, Fault> {
        let to = match tx.kind {
            TxKind::Call(to) => to,
            TxKind::Create => {
                let sender = before.basic(tx.caller).map_err(unread)?;
                tx.caller.create(sender.map_or(0, |sender| sender.nonce))
            }
        };
        let mut warm = HashSet::from([tx.caller, env.coinbase, to]);
        warm.extend(fork.precompiles().addresses());
        let chain_id = U256::from(tx.chain_id.unwrap_or_default());
        for signed in &tx.authorization_list {
            let is_ours = signed.chain_id().is_zero() || signed.chain_id() == chain_id;
            if is_ours && signed.nonce() != u64::MAX {
                warm.extend(signed.authority());
            }
        }
        let mut named = BTreeMap::<Address, BTreeSet<U256>>::new();
        for item in &tx.access_list.0 {
            let slots = item.storage_keys.iter().map(|key| U256::from_be_bytes(key.0));
            named.entry(item.address).or_default().extend(slots);
        }
        Ok(Self { warm, named })
    }

    /// Returns the entries in address order, omitting warm addresses that have no
    /// slots.
    fn listed(&self) -> impl Iterator<Item = (&Address, &BTreeSet<U256>)> {
        let named = self.named.iter();
        named.filter(|(at, slots)| !slots.is_empty() || !self.warm.contains(*at))
    }

    pub fn list(&self) -> AccessList {
        let listed = self.listed().map(|(address, slots)| AccessListItem {
            address: *address,
            storage_keys: slots.iter().map(|slot| B256::from(*slot)).collect(),
        });
        AccessList(listed.collect())
    }

    pub fn answer(&self) -> Value {
        let listed = self.listed().map(|(address, slots)| {
            let slots = slots.iter().map(|slot| Value::from(format!("{slot:#x}")));
            (format!("{address:#x}"), Value::Array(slots.collect()))
        });
        Value::Object(listed.collect())
    }

    fn name(&mut self, word: U256) {
        self.named.entry(Address::from_word(word.into())).or_default();
    }
}

impl Tracer for Accesses {
    fn step(&mut self, interpreter: &mut Interpreter, _: &mut Context<'_>) {
        let stack = &interpreter.stack;
        match interpreter.bytecode.opcode() {
            opcode::SLOAD | opcode::SSTORE => {
                if let Ok(slot) = stack.peek(0) {
                    let owner = interpreter.input.target_address();
                    self.named.entry(owner).or_default().insert(slot);
                }
            }
            opcode::EXTCODECOPY
            | opcode::EXTCODEHASH
            | opcode::EXTCODESIZE
            | opcode::BALANCE
            | opcode::SELFDESTRUCT => {
                if let Ok(word) = stack.peek(0) {
                    self.name(word);
                }
            }
            opcode::CALL
            | opcode::CALLCODE
            | opcode::DELEGATECALL
            | opcode::STATICCALL => {
                if stack.len() >= CALL_OPERANDS
                    && let Ok(word) = stack.peek(1)
                {
                    self.name(word);
                }
            }
            _ => (),
        }
    }
}
