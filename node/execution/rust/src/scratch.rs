//! A disposable copy of a state for `eth_call`, related methods and simulated blocks.
//!
//! Calls follow geth: the sender's nonce and code are not checked. A gas price of 0
//! skips the base fee and gas funds checks, and BASEFEE then returns 0. Intrinsic gas
//! and the EIP-7623 floor apply. Error messages match those of
//! `node/execution/reference`.

use std::rc::Rc;
use std::time::{Duration, Instant};

use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, Log, TxKind, U256};
use revm::context::TxEnv;
use revm::context::result::ResultAndState;
use revm::context_interface::Block;
use revm::context_interface::cfg::GasParams;
use revm::context_interface::either::Either;
use revm::context_interface::result::{
    EVMError, ExecutionResult, HaltReason, InvalidTransaction,
};
use revm::context_interface::transaction::{AccessList, RecoveredAuthorization};
use revm::handler::SystemCallEvm;
use revm::inspector::InspectEvm;
use revm::interpreter::Instruction;
use revm::state::AccountInfo;
use revm::{Database, ExecuteEvm};
use serde_json::Value;

use crate::database::Context;
use crate::error::{Fault, Trouble};
use crate::evm::Machine;
use crate::limit::{CALL_TIME, TIMED_OUT, UNWATCHED_GAS, timed_out};
use crate::machine::{
    BEACON_ROOTS, CONSOLIDATION_REQUESTS, Env, Fork, HISTORY_STORAGE,
    WITHDRAWAL_REQUESTS, context, rules, system_since,
};
use crate::overlay::{Overlay, OverlayDb, Overrides};
use crate::store::Position;
use crate::trace::{Asked, grew_too_long};
use crate::tx::{BLOB, max_cost};
use crate::view::View;
use crate::watch::Watch;

const STACK_LIMIT: &str = "stack limit reached";
const STACK_UNDERFLOW: &str = "stack underflow";
const MAX_ACCESS_LIST_RUNS: u32 = 32;

/// The parameters of a JSON-RPC call.
#[derive(Clone)]
pub struct Call {
    pub sender: Address,
    pub to: Option<Address>,
    pub data: Bytes,
    pub value: U256,
    pub gas: u64,
    pub gas_price: u128,
    pub access_list: AccessList,
    pub authorizations: Vec<RecoveredAuthorization>,
    pub blob_hashes: Vec<B256>,
    /// The maximum fee per blob gas; 0 makes blobs free.
    pub blob_fee: u128,
    /// The call's time limit.
    pub time: Duration,
}

/// The result of a call. `error` is empty on success, and otherwise "revert" or a
/// reason.
#[derive(Clone, Default)]
pub struct Outcome {
    pub output: Bytes,
    pub gas_used: u64,
    pub error: String,
    pub logs: Vec<Log>,
    /// The gas used before refunds.
    pub gas_spent: u64,
    /// The tracer's output as JSON.
    pub trace: Option<String>,
    /// The bits of `observed`.
    pub observed: u8,
}

impl Outcome {
    pub fn failed(error: impl Into<String>) -> Self {
        Self { error: error.into(), ..Self::default() }
    }
}

impl Call {
    fn is_free_of_blob_fee(&self) -> bool {
        !self.blob_hashes.is_empty() && self.blob_fee == 0
    }

    /// Converts the call to a revm transaction.
    fn env(&self, chain_id: u64) -> TxEnv {
        let signed = self.authorizations.iter().cloned();
        TxEnv {
            tx_type: match (self.authorizations.is_empty(), self.blob_hashes.is_empty())
            {
                (false, _) => 4,
                (true, false) => BLOB,
                (true, true) => 2,
            },
            caller: self.sender,
            gas_limit: self.gas,
            gas_price: self.gas_price,
            kind: self.to.map_or(TxKind::Create, TxKind::Call),
            value: self.value,
            data: self.data.clone(),
            nonce: 0,
            chain_id: Some(chain_id),
            access_list: self.access_list.clone(),
            gas_priority_fee: Some(self.gas_price),
            blob_hashes: self.blob_hashes.clone(),
            max_fee_per_blob_gas: self.blob_fee,
            authorization_list: signed.map(Either::Right).collect(),
        }
    }
}

/// A copy of a state whose changes are never committed.
#[derive(Clone)]
pub struct Scratch {
    view: View,
    overlay: Overlay,
    /// The parent of the current simulated block, once it is itself a simulated block.
    simulated: Option<Position>,
    env: Env,
    fork: Fork,
}

impl View {
    /// Returns a writable copy of this state in the given block environment.
    pub fn scratch(&self, env: Env) -> Result<Scratch, Fault> {
        let fork = self.fork(&env)?;
        let (view, overlay) = (self.clone(), Overlay::default());
        Ok(Scratch { view, overlay, simulated: None, env, fork })
    }
}

impl Scratch {
    fn position(&self) -> &Position {
        self.simulated.as_ref().unwrap_or(&self.view.version.position)
    }

    fn db(&self) -> OverlayDb<'_> {
        let below = self.view.database_at(self.position());
        OverlayDb { below, overlay: &self.overlay }
    }

    /// Returns an account, or an empty one if it does not exist.
    pub fn account(&self, address: &Address) -> Result<AccountInfo, Fault> {
        Ok(self.db().basic(*address)?.unwrap_or_default())
    }

    pub fn code(&self, address: &Address) -> Result<Bytes, Fault> {
        let info = self.account(address)?;
        let code = info.code.map_or_else(|| self.db().code_by_hash(info.code_hash), Ok);
        Ok(code?.original_bytes())
    }

    pub fn slot(&self, address: &Address, slot: &U256) -> Result<U256, Fault> {
        self.db().storage(*address, *slot)
    }

    /// Returns the maximum gas limit of a transaction in this block.
    pub fn max_gas(&self) -> u64 {
        self.fork.max_gas().min(self.env.gas_limit)
    }

    /// Applies state overrides.
    pub fn edit(&mut self, edits: &Overrides) -> Result<(), Fault> {
        let mut below = self.view.database();
        self.overlay.edit(&mut below, edits)
    }

    /// Returns the state root. If this scratch's own view has no trie, `with_trie` must
    /// be a view of the same block that has one.
    pub fn root(&self, with_trie: Option<&View>) -> Result<B256, Fault> {
        let view = with_trie.unwrap_or(&self.view);
        let remote = self.view.store().remote.as_ref();
        Ok(self.overlay.applied(&view.version.state, remote)?.0.root())
    }

    /// Starts the next simulated block; `parent` is the hash of the previous block.
    pub fn begin_block(
        &mut self,
        env: Env,
        parent: B256,
        beacon_root: B256,
    ) -> Result<(), Fault> {
        if env.number > self.position().number + 1 {
            self.simulated = Some(self.position().followed_by(parent));
        }
        self.fork = self.view.fork(&env)?;
        self.env = env;
        self.system_call(BEACON_ROOTS, beacon_root.into())?;
        self.system_call(HISTORY_STORAGE, parent.into())
    }

    /// Runs the system calls that follow a block's last transaction.
    pub fn end_block(&mut self) -> Result<(), Fault> {
        self.system_call(WITHDRAWAL_REQUESTS, Bytes::new())?;
        self.system_call(CONSOLIDATION_REQUESTS, Bytes::new())
    }

    /// Runs a system call and ignores its failure, because an override may replace the
    /// code.
    fn system_call(&mut self, contract: Address, data: Bytes) -> Result<(), Fault> {
        let is_called = self.fork.spec.is_enabled_in(system_since(&contract));
        if !is_called || self.account(&contract)?.code_hash == KECCAK256_EMPTY {
            return Ok(());
        }
        let rules = rules(self.view.chain_id, self.fork);
        let context = context(self.db(), rules, self.env.block(self.fork.spec));
        let ran = Machine::new(context, Watch::default()).system_call(contract, data);
        match ran {
            Ok(ran) if ran.result.is_success() => self.overlay.add(ran.state),
            Err(EVMError::Database(fault)) => return Err(fault),
            _ => {}
        }
        Ok(())
    }

    /// Runs a call and keeps its state changes.
    pub fn run(
        &mut self,
        call: &Call,
        tracer: Option<(&str, &Value)>,
    ) -> Result<Outcome, Trouble> {
        let asked = tracer.map(|(name, options)| Asked::of(name, options));
        let asked = asked.transpose()?;
        let (mut outcome, ran) = self.tried(call, asked.as_ref())?;
        if let Some(ran) = ran {
            if let Some(asked) = asked {
                let tx = call.env(self.view.chain_id);
                outcome.trace = Some(asked.answer(&tx, &ran, &mut self.db())?);
            }
            self.overlay.add(ran.state);
        }
        Ok(outcome)
    }

    /// Runs a call with the given opcodes disabled, and discards its state changes.
    pub fn without(
        &self,
        call: &Call,
        opcodes: impl IntoIterator<Item = u8>,
    ) -> Result<Outcome, Trouble> {
        if let Some(problem) = self.problem(call)? {
            return Ok(Outcome::failed(problem));
        }
        let mut machine = Machine::new(self.context(call), Watch::default());
        for opcode in opcodes {
            machine.instruction.insert_instruction(opcode, Instruction::unknown(), 0);
        }
        let ran = machine.transact(call.env(self.view.chain_id));
        Ok(ended(ran, call.gas)?.0)
    }

    /// Reruns a call until its access list is stable, since changed gas costs may
    /// change its path. State changes are discarded. If the call cannot start or times
    /// out, the list found so far is returned.
    pub fn access_list(&self, call: &Call) -> Result<(Outcome, AccessList), Trouble> {
        let until = Instant::now() + call.time;
        let mut call = call.clone();
        for _ in 0..MAX_ACCESS_LIST_RUNS {
            let accesses = Rc::default();
            let asked = Asked::Accesses(Rc::clone(&accesses));
            let (outcome, ran) = self.tried(&call, Some(&asked))?;
            let found = accesses.borrow().list();
            if ran.is_none() || found == call.access_list {
                return Ok((outcome, call.access_list));
            }
            if Instant::now() > until {
                let late = Outcome::failed(timed_out(call.time));
                return Ok((Outcome { gas_used: call.gas, ..late }, call.access_list));
            }
            call.access_list = found;
        }
        let error = format!(
            "the access list still grew after {MAX_ACCESS_LIST_RUNS} runs: give it the \
             list so far"
        );
        Ok((Outcome::failed(error), call.access_list))
    }

    /// Runs a call without applying its state changes.
    fn tried(&self, call: &Call, asked: Option<&Asked>) -> Result<Ended, Trouble> {
        if let Some(problem) = self.problem(call)? {
            return Ok((Outcome::failed(problem), None));
        }
        let tx = call.env(self.view.chain_id);
        let is_short = call.gas <= UNWATCHED_GAS && call.time >= CALL_TIME;
        match asked {
            None if is_short => self.plain(call, &tx),
            asked => self.watched(call, &tx, asked),
        }
    }

    /// Runs a call without an inspector. A stack error is rerun with one to classify
    /// it.
    fn plain(&self, call: &Call, tx: &TxEnv) -> Result<Ended, Trouble> {
        let mut machine = Machine::new(self.context(call), Watch::default());
        let (mut outcome, ran) = ended(machine.transact(tx.clone()), call.gas)?;
        outcome.observed = machine.take_observed();
        drop(machine);
        match outcome.error == STACK_LIMIT {
            true => self.watched(call, tx, None),
            false => Ok((outcome, ran)),
        }
    }

    /// Runs a call with a time limit and an optional tracer, recording the last
    /// instruction.
    fn watched(
        &self,
        call: &Call,
        tx: &TxEnv,
        asked: Option<&Asked>,
    ) -> Result<Ended, Trouble> {
        let until = Instant::now() + call.time;
        let watch = match asked {
            None => Watch::until(until),
            Some(asked) => {
                asked.watch(until, tx, &self.env, self.fork, &mut self.db())?
            }
        };
        let mut machine = Machine::new(self.context(call), watch);
        let (mut outcome, ran) = ended(machine.inspect_tx(tx.clone()), call.gas)?;
        outcome.observed = machine.take_observed();
        if outcome.error == STACK_LIMIT && machine.inspector.clock.is_underflow() {
            outcome.error = STACK_UNDERFLOW.into();
        }
        Ok((outcome, ran))
    }

    /// Returns the EVM context for a call, with the transaction-only checks disabled.
    fn context(&self, call: &Call) -> Context<'_> {
        let mut rules = rules(self.view.chain_id, self.fork);
        rules.tx_gas_limit_cap = Some(u64::MAX); // EIP-7825 does not limit calls.
        rules.disable_nonce_check = true;
        rules.disable_eip3607 = true;
        rules.disable_block_gas_limit = true;
        let mut block = self.env.block(self.fork.spec);
        if call.gas_price == 0 {
            block.basefee = 0;
        }
        if call.is_free_of_blob_fee()
            && let Some(blobs) = &mut block.blob_excess_gas_and_price
        {
            blobs.blob_gasprice = 0;
        }
        context(self.db(), rules, block)
    }

    /// Returns the reason why a call cannot start, if there is one.
    fn problem(&self, call: &Call) -> Result<Option<String>, Fault> {
        let base_fee = self.env.base_fee;
        if call.gas_price > 0 && call.gas_price < u128::from(base_fee) {
            return Ok(Some(format!(
                "max fee per gas less than block base fee: {} is below {base_fee}",
                call.gas_price
            )));
        }
        if call.blob_fee > 0
            && let Some(price) = self.env.block(self.fork.spec).blob_gasprice()
            && call.blob_fee < price
        {
            return Ok(Some(format!(
                "max fee per blob gas less than block blob gas fee: {} is below {price}",
                call.blob_fee
            )));
        }
        let balance = self.account(&call.sender)?.balance;
        let cost = max_cost(&call.env(self.view.chain_id)).unwrap_or(U256::MAX);
        if balance < cost {
            return Ok(Some(format!(
                "insufficient funds for gas * price + value: the sender has {balance}, the \
                 call wants {cost}"
            )));
        }
        if call.gas_price.checked_mul(call.gas.into()).is_none() {
            return Ok(Some("gas limit times maximum fee exceeds 128 bits".into()));
        }
        if call.to.is_none() && call.data.len() > self.fork.max_initcode_bytes() {
            return Ok(Some(format!(
                "max initcode size exceeded: {} bytes",
                call.data.len()
            )));
        }
        let gas = GasParams::new_spec(self.fork.spec)
            .initial_tx_gas_for_tx(call.env(self.view.chain_id), None);
        let needed = gas.initial_total_gas().max(gas.floor_gas());
        if call.gas < needed {
            let message =
                format!("intrinsic gas too low: have {}, want {needed}", call.gas);
            return Ok(Some(message));
        }
        Ok(None)
    }
}

/// A call's outcome, and its state changes unless it was aborted.
type Ended = (Outcome, Option<ResultAndState>);

/// Converts revm's result to an outcome.
fn ended(
    ran: Result<ResultAndState, EVMError<Fault, InvalidTransaction>>,
    gas: u64,
) -> Result<Ended, Trouble> {
    let ran = match ran {
        Ok(ran) => ran,
        Err(EVMError::Database(fault)) => return Err(fault.into()),
        Err(EVMError::Custom(reason)) if reason.starts_with(TIMED_OUT) => {
            return Ok((Outcome { gas_used: gas, ..Outcome::failed(reason) }, None));
        }
        Err(EVMError::Custom(reason)) if grew_too_long(&reason) => {
            return Err(Trouble::Usage(reason));
        }
        Err(other) => return Ok((Outcome::failed(other.to_string()), None)),
    };
    let gas_used = ran.result.tx_gas_used();
    let gas_spent = ran.result.gas().total_gas_spent();
    let outcome = match &ran.result {
        ExecutionResult::Success { output, logs, .. } => {
            let (output, logs) = (output.data().clone(), logs.clone());
            Outcome { output, logs, ..Outcome::default() }
        }
        ExecutionResult::Revert { output, .. } => {
            Outcome { output: output.clone(), ..Outcome::failed("revert") }
        }
        ExecutionResult::Halt { reason, .. } => Outcome::failed(words(reason)),
    };
    Ok((Outcome { gas_used, gas_spent, ..outcome }, Some(ran)))
}

/// Returns geth's error message for a halt reason.
fn words(reason: &HaltReason) -> &'static str {
    match reason {
        // geth reports oversized CREATE initcode as out of gas.
        HaltReason::OutOfGas(_) | HaltReason::CreateInitCodeSizeLimit => "out of gas",
        HaltReason::CreateContractSizeLimit => "max code size exceeded",
        HaltReason::OpcodeNotFound
        | HaltReason::InvalidFEOpcode
        | HaltReason::NotActivated => "invalid opcode",
        HaltReason::InvalidJump => "invalid jump destination",
        HaltReason::StackUnderflow => STACK_UNDERFLOW,
        HaltReason::StackOverflow => STACK_LIMIT,
        HaltReason::OutOfOffset => "return data out of bounds",
        HaltReason::CreateCollision => "contract address collision",
        HaltReason::CreateContractStartingWithEF => {
            "invalid code: must not begin with 0xef"
        }
        HaltReason::StateChangeDuringStaticCall
        | HaltReason::CallNotAllowedInsideStatic => "write protection",
        HaltReason::OutOfFunds => "insufficient balance for transfer",
        _ => "execution failed",
    }
}
