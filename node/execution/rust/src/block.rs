//! Executes one block on its parent's state: system calls, transactions and roots.
//!
//! `Execution` serves both proposers, which skip a transaction that does not fit, and
//! validators, which reject the block in that case. Requests returned by the EIP-7002
//! and EIP-7251 contracts are dropped, since no beacon chain reads them. Deposits
//! (EIP-6110) are not collected.
//! Sources: EIP-4788, 2935, 7002, 7251; execution-specs (Prague) for their order.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use alloy_primitives::{
    Address, B256, Bloom, BloomInput, Bytes, KECCAK256_EMPTY, Log, U256,
};
use alloy_rlp::{Encodable, RlpEncodable};
use revm::ExecuteEvm;
use revm::context::CfgEnv;
use revm::context_interface::Block;
use revm::context_interface::result::{EVMError, ExecutionResult, InvalidTransaction};
use revm::handler::SystemCallEvm;
use revm::primitives::eip4844::GAS_PER_BLOB;
use revm::state::{Account, EvmState};

use crate::continuation::{self, Continuation};
use crate::database::{Changes, StateDb};
use crate::error::{Fault, Kind, Refusal};
use crate::evm::Machine;
use crate::keccak::hash_all;
use crate::limit::TIMED_OUT;
use crate::machine::{
    BEACON_ROOTS, CONSOLIDATION_REQUESTS, Env, HISTORY_STORAGE, WITHDRAWAL_REQUESTS,
    context, forget_empty, system_since,
};
use crate::observed::HALT;
use crate::phases::{Phase, Span};
use crate::state::State;
use crate::store::{Position, Store};
use crate::trie::Replaced;
use crate::trie::list::list_root;
use crate::tx::{BLOB, Tx, blob_gas};
use crate::watch::Watch;

/// A block execution in progress.
pub struct Execution<'a> {
    machine: Machine<'a>,
    env: Env,
    state: &'a State,
    raws: Vec<Bytes>,
    pub results: Results,
    senders: Vec<Address>,
    known_senders: HashSet<Address>,
    /// Accounts that were touched and left empty before a transaction with
    /// authorizations.
    emptied: Vec<Address>,
    _span: Span,
}

/// The results of a block's transactions, in block order.
#[derive(Clone, Default)]
pub struct Results {
    pub hashes: Vec<B256>,
    /// The receipts in their consensus RLP encoding.
    pub receipts: Vec<Vec<u8>>,
    pub gas_used: Vec<u64>,
    /// The address of the contract that each transaction created, if any.
    pub created: Vec<Option<Address>>,
    pub total_gas: u64,
    pub blob_gas: u64,
    pub bloom: Bloom,
    /// The bits of `observed` for all transactions.
    pub observed: u8,
    /// The return or revert data of the last transaction.
    pub last_output: Bytes,
}

/// A completed execution whose roots have not been computed yet.
pub struct Closed<'a> {
    number: u64,
    state: &'a State,
    raws: Vec<Bytes>,
    results: Results,
    changes: Changes,
    touched: Vec<(Address, u64, U256)>,
}

impl Closed<'_> {
    /// Computes the new state and the state, transaction and receipt roots.
    pub fn finish(self) -> Result<Finished, Fault> {
        let _span = Span::begin(Phase::Roots);
        let (state, replaced) =
            self.state.apply_block(self.number, &self.changes.after)?;
        Ok(Finished {
            state_root: state.root(),
            transactions_root: list_root(&self.raws),
            receipts_root: list_root(&self.results.receipts),
            raws: self.raws,
            results: self.results,
            touched: self.touched,
            changes: self.changes,
            state,
            replaced,
        })
    }
}

/// A finished execution.
pub struct Finished {
    pub raws: Vec<Bytes>,
    pub results: Results,
    pub state: State,
    pub replaced: Replaced,
    pub changes: Changes,
    pub state_root: B256,
    pub transactions_root: B256,
    pub receipts_root: B256,
    /// The nonce and balance of each sender after the block.
    pub touched: Vec<(Address, u64, U256)>,
}

/// Why a transaction did not run.
pub enum Failed {
    Refused(Refusal),
    /// The transaction exceeded its CPU time budget.
    TimedOut,
    Fault(Fault),
}

impl From<Fault> for Failed {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl<'a> Execution<'a> {
    /// Starts a block by applying any continuation and running the opening system
    /// calls.
    pub fn begin(
        state: &'a State,
        store: &'a Store,
        parent: &'a Position,
        rules: CfgEnv,
        env: Env,
        continuations: &[Continuation],
    ) -> Result<Self, Fault> {
        let db = StateDb::new(state, store, parent);
        let block = env.block(rules.spec);
        let mut execution = Self {
            machine: Machine::new(context(db, rules, block), Watch::default()),
            env,
            state,
            raws: Vec::new(),
            results: Results::default(),
            senders: Vec::new(),
            known_senders: HashSet::new(),
            emptied: Vec::new(),
            _span: Span::begin(Phase::Execute),
        };
        continuation::apply(continuations, &parent.digest, &mut execution.machine)?;
        execution.system_call(BEACON_ROOTS, B256::ZERO.into())?;
        execution.system_call(HISTORY_STORAGE, parent.digest.into())?;
        Ok(execution)
    }

    /// Leaves overflowing balances to revm, as the blocks of earlier releases did.
    pub fn skip_overflow_checks(&mut self) {
        self.machine.skip_overflow_checks();
    }

    /// Returns the state changes made before the first transaction.
    pub fn opened(mut self) -> EvmState {
        self.machine.finalize()
    }

    /// Returns whether the block has enough gas and blob space left for a transaction.
    pub fn has_room(&self, tx: &Tx) -> bool {
        let blobs = (self.results.blob_gas + blob_gas(&tx.env)) / GAS_PER_BLOB;
        if self.machine.ctx.cfg.max_blobs_per_tx.is_some_and(|most| blobs > most) {
            return false;
        }
        let after = self.results.total_gas.checked_add(tx.env.gas_limit);
        after.is_some_and(|gas| gas <= self.env.gas_limit)
    }

    /// Checks the transaction rules that depend on the block but not on the state.
    pub fn check(&self, tx: &Tx) -> Result<(), Refusal> {
        let (limit, fee) = (tx.env.gas_limit, tx.env.gas_price);
        if limit > self.env.gas_limit {
            let message = format!(
                "gas limit {limit} is above the block's {}",
                self.env.gas_limit
            );
            return Err(Refusal::new(Kind::GasLimit, message));
        }
        if fee < u128::from(self.env.base_fee) {
            let message = format!(
                "maximum fee {fee} is below the base fee {}",
                self.env.base_fee
            );
            return Err(Refusal::new(Kind::FeeTooLow, message));
        }
        let offered = tx.env.max_fee_per_blob_gas;
        if tx.env.tx_type == BLOB
            && let Some(price) = self.machine.ctx.block.blob_gasprice()
            && offered < price
        {
            let message =
                format!("maximum fee {offered} is below the blob base fee {price}");
            return Err(Refusal::new(Kind::BlobFeeTooLow, message));
        }
        Ok(())
    }

    /// Runs a transaction that fits the block; a rejected one changes nothing. It is
    /// aborted once it has used the CPU time `budget`.
    pub fn run(
        &mut self,
        tx: &Arc<Tx>,
        budget: Option<Duration>,
    ) -> Result<(), Failed> {
        self.check(tx).map_err(Failed::Refused)?;
        self.machine.ctx.cfg.disable_eip3607 = tx.is_impersonated;
        self.forget_empty(tx);
        self.machine.take_observed(); // System calls do not count.
        let ran = self.machine.transact_within(tx.env.clone(), budget);
        self.note(tx, ran)
    }

    fn forget_empty(&mut self, tx: &Tx) {
        if !tx.env.authorization_list.is_empty() {
            self.emptied
                .extend(forget_empty(&mut self.machine.ctx.journaled_state.state));
        }
    }

    fn note(&mut self, tx: &Arc<Tx>, ran: Ran) -> Result<(), Failed> {
        let result = ran.map_err(|error| failure(error, tx))?;
        let gas = result.tx_gas_used();
        let results = &mut self.results;
        results.total_gas += gas;
        results.blob_gas += blob_gas(&tx.env);
        results.gas_used.push(gas);
        results.created.push(result.created_address());
        results.observed |= self.machine.take_observed();
        if result.is_halt() {
            results.observed |= HALT;
        }
        results.last_output = result.output().cloned().unwrap_or_default();
        let succeeded = result.is_success();
        // A failed transaction's logs are discarded.
        let logs = if succeeded { result.into_logs() } else { Vec::new() };
        let bloom = bloom(self.machine.source().state(), &logs)?;
        let receipt = Receipt { succeeded, total_gas: results.total_gas, bloom, logs };
        results.receipts.push(receipt.encode_typed(tx.env.tx_type));
        results.bloom |= bloom;
        results.hashes.push(tx.hash);
        self.raws.push(tx.raw.clone());
        if self.known_senders.insert(tx.sender()) {
            self.senders.push(tx.sender());
        }
        Ok(())
    }

    /// Runs the closing system calls. The remaining work is hashing, which any thread
    /// may do.
    pub fn close(mut self) -> Result<Closed<'a>, Fault> {
        self.system_call(WITHDRAWAL_REQUESTS, Bytes::new())?;
        self.system_call(CONSOLIDATION_REQUESTS, Bytes::new())?;
        for address in std::mem::take(&mut self.emptied) {
            let state = &mut self.machine.ctx.journaled_state.state;
            state.entry(address).and_modify(Account::mark_touch);
        }
        let ended = self.machine.finalize();
        let senders = self.senders.iter().map(|sender| {
            let account = ended.get(sender);
            // Before Cancun, an impersonated contract can self-destruct in its own
            // transaction.
            let left = account.filter(|account| !account.is_selfdestructed_locally());
            let info = left.map(|account| account.info.clone()).unwrap_or_default();
            (*sender, info.nonce, info.balance)
        });
        let touched = senders.collect();
        let changes = self.machine.source().state().changes(ended)?;
        let (state, raws, results) = (self.state, self.raws, self.results);
        Ok(Closed { number: self.env.number, state, raws, results, changes, touched })
    }

    fn system_call(&mut self, contract: Address, data: Bytes) -> Result<(), Fault> {
        let code = self
            .machine
            .source()
            .basic(contract)?
            .map_or(KECCAK256_EMPTY, |info| info.code_hash);
        // A state dump may contain a system contract before its fork; it is not called
        // then.
        let spec = self.machine.ctx.cfg.spec;
        if code == KECCAK256_EMPTY || !spec.is_enabled_in(system_since(&contract)) {
            return Ok(());
        }
        match self.machine.system_call_one(contract, data) {
            Ok(ExecutionResult::Success { .. }) => Ok(()),
            Err(EVMError::Database(fault)) => Err(fault),
            other => Err(Fault::new(format!(
                "the system contract {contract} failed ({other:?}); its code in the genesis is \
                 not the code that its EIP specifies"
            ))),
        }
    }
}

type Ran = Result<ExecutionResult, EVMError<Fault>>;

fn failure(error: EVMError<Fault>, tx: &Tx) -> Failed {
    let reason = match error {
        EVMError::Transaction(reason) => reason,
        EVMError::Database(fault) => return Failed::Fault(fault),
        EVMError::Custom(reason) if reason.starts_with(TIMED_OUT) => {
            return Failed::TimedOut;
        }
        other => {
            return Failed::Fault(Fault::new(format!("the machine failed: {other}")));
        }
    };
    let refusal = match reason {
        InvalidTransaction::RejectCallerWithCode => {
            Refusal::new(Kind::SenderHasCode, "the sender is a contract (EIP-3607)")
        }
        InvalidTransaction::NonceTooLow { tx, state } => Refusal::new(
            Kind::NonceTooLow,
            format!("nonce {tx}, the account is at {state}"),
        ),
        InvalidTransaction::NonceTooHigh { tx, state } => Refusal::new(
            Kind::NonceTooHigh,
            format!("nonce {tx}, the account is at {state}"),
        ),
        // revm computes fees in 128 bits, so no balance pays for more.
        InvalidTransaction::OverflowPaymentInTransaction => Refusal::new(
            Kind::InsufficientFunds,
            "gas limit times maximum fee exceeds 128 bits",
        ),
        InvalidTransaction::LackOfFundForMaxFee { .. } => Refusal::new(
            Kind::InsufficientFunds,
            format!("needs {} wei, the sender has less", tx.max_cost),
        ),
        InvalidTransaction::NonceOverflowInTransaction => {
            Refusal::new(Kind::NonceMax, "the nonce is the last one")
        }
        other => Refusal::new(Kind::Unbuildable, other.to_string()),
    };
    Failed::Refused(refusal)
}

/// Computes the bloom filter of the logs, reusing the cached address hashes.
fn bloom(db: &mut StateDb<'_>, logs: &[Log]) -> Result<Bloom, Fault> {
    let mut bloom = Bloom::ZERO;
    for log in logs {
        bloom.accrue(BloomInput::Hash(db.key(log.address)?));
        for hash in hash_all(log.topics()) {
            bloom.accrue(BloomInput::Hash(hash));
        }
    }
    Ok(bloom)
}

/// The receipt fields that the receipts root commits to (`node/chain/block.py`).
#[derive(RlpEncodable)]
struct Receipt {
    succeeded: bool,
    total_gas: u64,
    bloom: Bloom,
    logs: Vec<Log>,
}

impl Receipt {
    fn encode_typed(&self, tx_type: u8) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(self.length() + 1);
        if tx_type != 0 {
            encoded.push(tx_type);
        }
        self.encode(&mut encoded);
        encoded
    }
}

#[cfg(test)]
#[test]
fn a_receipt_has_the_form_that_other_clients_give_it() {
    use alloy_consensus::{ReceiptEnvelope, ReceiptWithBloom};
    use alloy_eips::eip2718::Encodable2718;

    let topics = vec![B256::repeat_byte(1), B256::repeat_byte(2)];
    let log = Log::new_unchecked(Address::repeat_byte(3), topics, Bytes::from([4; 40]));
    for (succeeded, logs) in [(true, vec![log.clone(), log]), (false, Vec::new())] {
        let bloom = Bloom::repeat_byte(5);
        let theirs = alloy_consensus::Receipt {
            status: succeeded.into(),
            cumulative_gas_used: 70_000,
            logs: logs.clone(),
        };
        let theirs = ReceiptWithBloom { receipt: theirs, logs_bloom: bloom };
        let ours = Receipt { succeeded, total_gas: 70_000, bloom, logs };
        let legacy = ReceiptEnvelope::Legacy(theirs.clone()).encoded_2718();
        assert_eq!(ours.encode_typed(0), legacy);
        assert_eq!(
            ours.encode_typed(2),
            ReceiptEnvelope::Eip1559(theirs).encoded_2718()
        );
    }
}
