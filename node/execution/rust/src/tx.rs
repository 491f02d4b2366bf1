//! Stateless transaction checks and batched sender recovery.
//!
//! Both executors run the checks in the order listed in `node/execution/validation.py`,
//! so that they report the same reason. `block::Execution` runs the checks that need
//! state.

use std::collections::{HashMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use revm::context::TxEnv;
use revm::context_interface::cfg::GasParams;
use revm::context_interface::either::Either;
use revm::primitives::eip4844::{GAS_PER_BLOB, VERSIONED_HASH_VERSION_KZG};
use revm::primitives::hardfork::SpecId;
use serde_json::Value;

use crate::changes;
use crate::continuation::{self, Continuation};
use crate::error::{Fault, Kind, Refusal, Trouble};
use crate::keccak::hash_all;
use crate::machine::Fork;
use crate::parallel;
use crate::phases::{Phase, Span};
use crate::rawtx::{Fields, decode};
use crate::signers::{self, HALF_ORDER, ORDER, Signed};
use crate::state::State;

/// The type of a blob transaction (EIP-4844).
pub const BLOB: u8 = 3;
/// The type of a set-code transaction (EIP-7702).
const SET_CODE: u8 = 4;
/// Maximum number of checked transactions cached between admission and execution.
const CACHED_TRANSACTIONS: usize = 65_536;
/// Maximum total size of the cached transactions.
const CACHED_BYTES: usize = 64 << 20;
/// Maximum number of senders remembered for transactions that have left the cache.
const KNOWN_SENDERS: usize = 65_536;
/// Minimum number of signatures for which the thread pool is worth its overhead.
const PARALLEL_SIGNATURES: usize = 96;
/// Number of signatures that one thread recovers per batch.
const SIGNATURES_AT_ONCE: usize = 64;

/// A transaction that has passed all stateless checks.
#[derive(Debug)]
pub struct Tx {
    pub hash: B256,
    pub raw: Bytes,
    pub env: TxEnv,
    /// The maximum cost in wei: value + gas limit * max fee + the maximum blob fee.
    pub max_cost: U256,
    /// Whether a dev chain impersonates the sender, which may then be a contract.
    pub is_impersonated: bool,
}

impl Tx {
    /// Creates a transaction whose hash and sender (`env.caller`) are already known.
    pub fn sent(raw: &[u8], hash: B256, mut env: TxEnv, is_impersonated: bool) -> Self {
        for authorization in &mut env.authorization_list {
            if let Either::Left(signed) = authorization {
                *authorization = Either::Right(signers::authorized(signed.clone()));
            }
        }
        let max_cost = max_cost(&env).unwrap_or(U256::MAX);
        let raw = Bytes::copy_from_slice(raw);
        Self { hash, raw, env, max_cost, is_impersonated }
    }

    pub fn sender(&self) -> Address {
        self.env.caller
    }
}

pub type Checked = Result<Arc<Tx>, Refusal>;

/// Decodes and checks one transaction and recovers its sender.
pub fn check(raw: &[u8], chain_id: u64) -> Result<Tx, Refusal> {
    let fields = check_fields(raw, chain_id, false, Fork::default())?;
    recover(raw, keccak256(raw), fields)
}

/// Decodes a transaction and runs every stateless check except sender recovery.
fn check_fields(
    raw: &[u8],
    chain_id: u64,
    allows_unprotected: bool,
    fork: Fork,
) -> Result<Fields, Refusal> {
    let fields = decode(raw, fork.has_blobs)?;
    match check_signature(&fields, chain_id) {
        Err(refusal) if allows_unprotected && refusal.kind == Kind::Unprotected => {
            check_range(&fields)?;
        }
        checked => checked?,
    }
    check_unsigned(&fields.env, fork)?;
    Ok(fields)
}

/// Runs the stateless checks that do not involve the signature.
pub fn check_unsigned(env: &TxEnv, fork: Fork) -> Result<(), Refusal> {
    if env.tx_type == SET_CODE && !fork.spec.is_enabled_in(SpecId::PRAGUE) {
        let message = "set-code transactions (EIP-7702) came with prague";
        return refuse(Kind::UnsupportedType, message);
    }
    if env.tx_type == BLOB {
        check_blobs(env, fork)?;
    }
    check_numbers(env, fork)?;
    let (limit, most) = (env.gas_limit, fork.max_gas());
    if limit > most {
        let message = format!("gas limit {limit} is above a transaction's {most}");
        return refuse(Kind::GasLimit, message);
    }
    check_gas(env, fork.spec).map(|_| ())
}

/// Checks a blob transaction (EIP-4844), using geth's error messages.
fn check_blobs(env: &TxEnv, fork: Fork) -> Result<(), Refusal> {
    if !fork.spec.is_enabled_in(SpecId::CANCUN) {
        let message = "blob transactions (EIP-4844) came with cancun";
        return refuse(Kind::UnsupportedType, message);
    }
    if env.blob_hashes.is_empty() {
        return refuse(Kind::Blobs, "blob transaction missing blob hashes");
    }
    let (count, most) = (env.blob_hashes.len(), fork.max_blobs_at_once());
    if count as u64 > most {
        let message =
            format!("too many blobs in transaction (have {count}, permitted {most})");
        return refuse(Kind::Blobs, message);
    }
    let is_unknown = |hash: &B256| hash[0] != VERSIONED_HASH_VERSION_KZG;
    match env.blob_hashes.iter().position(is_unknown) {
        Some(at) => refuse(Kind::Blobs, format!("blob {at} has invalid hash version")),
        None => Ok(()),
    }
}

/// Returns the blob gas that a transaction uses.
pub fn blob_gas(env: &TxEnv) -> u64 {
    env.blob_hashes.len() as u64 * GAS_PER_BLOB
}

pub fn refuse<T>(kind: Kind, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(kind, message))
}

fn check_signature(fields: &Fields, chain_id: u64) -> Result<(), Refusal> {
    if fields.env.tx_type == 0 && matches!(fields.v, 27 | 28) {
        let message =
            format!("a legacy transaction without a chain id: sign for {chain_id}");
        return refuse(Kind::Unprotected, message);
    }
    match fields.env.chain_id {
        None => return refuse(Kind::BadSignature, format!("v is {}", fields.v)),
        Some(id) if id != chain_id => {
            return refuse(
                Kind::WrongChain,
                format!("chain id {id}, this chain is {chain_id}"),
            );
        }
        Some(_) => {}
    }
    if fields.env.tx_type != 0 && fields.v > 1 {
        return refuse(Kind::BadSignature, format!("y parity is {}", fields.v));
    }
    check_range(fields)
}

fn check_range(fields: &Fields) -> Result<(), Refusal> {
    let is_in_range = |number: U256, limit: U256| !number.is_zero() && number <= limit;
    if !is_in_range(fields.r, ORDER - U256::ONE) || !is_in_range(fields.s, HALF_ORDER) {
        return refuse(Kind::BadSignature, "r or s is out of range");
    }
    Ok(())
}

/// Returns the sender and intrinsic gas under Cancun rules, for the public test
/// vectors. Unprotected transactions are accepted, and the EIP-7623 floor does not
/// apply.
pub fn inspect(raw: &[u8], chain_id: u64) -> Result<(Address, u64), Refusal> {
    let fields = decode(raw, false)?;
    match check_signature(&fields, chain_id) {
        Err(refusal) if refusal.kind == Kind::Unprotected => check_range(&fields)?,
        checked => checked?,
    }
    check_numbers(&fields.env, Fork::default())?;
    let gas = check_gas(&fields.env, SpecId::CANCUN)?;
    Ok((recover(raw, keccak256(raw), fields)?.sender(), gas))
}

/// Recovers the sender; `hash` is the transaction hash.
pub fn recover(raw: &[u8], hash: B256, fields: Fields) -> Result<Tx, Refusal> {
    let signer = signers::recover(&signed(&fields, keccak256(&fields.message)));
    sent(raw, hash, fields, signer)
}

fn signed(fields: &Fields, hash: B256) -> Signed {
    Signed { r: fields.r, s: fields.s, is_odd: fields.is_odd(), hash }
}

fn sent(
    raw: &[u8],
    hash: B256,
    fields: Fields,
    signer: Option<Address>,
) -> Result<Tx, Refusal> {
    let Some(caller) = signer else {
        return refuse(Kind::BadSignature, "no key signed this");
    };
    Ok(Tx::sent(raw, hash, TxEnv { caller, ..fields.env }, false))
}

pub fn max_cost(env: &TxEnv) -> Option<U256> {
    let blobs = U256::from(blob_gas(env)) * U256::from(env.max_fee_per_blob_gas);
    let gas = U256::from(env.gas_limit) * U256::from(env.gas_price);
    (gas + blobs).checked_add(env.value)
}

fn check_numbers(env: &TxEnv, fork: Fork) -> Result<(), Refusal> {
    if env.tx_type == SET_CODE && env.authorization_list.is_empty() {
        return refuse(Kind::EmptyAuthorizations, "the authorization list is empty");
    }
    if env.nonce == u64::MAX {
        return refuse(Kind::NonceMax, "the nonce is the last one");
    }
    if env.gas_priority_fee.is_some_and(|priority| priority > env.gas_price) {
        return refuse(
            Kind::PriorityAboveMax,
            "the priority fee is above the maximum fee",
        );
    }
    let most = fork.max_initcode_bytes();
    if env.kind.is_create() && env.data.len() > most {
        let message = format!("{} bytes; at most {most}", env.data.len());
        return refuse(Kind::InitcodeTooLarge, message);
    }
    if max_cost(env).is_none() {
        return refuse(Kind::Overflow, "value and gas exceed 256 bits");
    }
    Ok(())
}

/// Checks that the gas limit covers the intrinsic gas, and returns the intrinsic gas.
pub fn check_gas(env: &TxEnv, spec: SpecId) -> Result<u64, Refusal> {
    static PRAGUE: LazyLock<GasParams> =
        LazyLock::new(|| GasParams::new_spec(SpecId::PRAGUE));
    let gas = match spec {
        SpecId::PRAGUE => PRAGUE.initial_tx_gas_for_tx(env, None),
        other => GasParams::new_spec(other).initial_tx_gas_for_tx(env, None),
    };
    let (initial, floor) = (gas.initial_total_gas(), gas.floor_gas());
    if initial > env.gas_limit {
        let message = format!("gas limit {} is below {initial}", env.gas_limit);
        return refuse(Kind::IntrinsicGas, message);
    }
    if spec.is_enabled_in(SpecId::PRAGUE) && floor > env.gas_limit {
        let message =
            format!("gas limit {} is below the data's floor of {floor}", env.gas_limit);
        return refuse(Kind::FloorGas, message);
    }
    Ok(initial)
}

/// Checks transactions, and remembers senders from admission until execution.
pub struct Checker {
    chain_id: AtomicU64,
    /// Whether to accept legacy transactions without a chain id, which any chain can
    /// replay.
    allows_unprotected: bool,
    /// An optional check that accepts unsigned (impersonated) transactions.
    unsigned: Option<fn(&[u8], Fork) -> Option<Checked>>,
    /// The rules of the first block.
    fork: Fork,
    /// The validator set changes that recover from a lost quorum without a transaction.
    pub continuations: Vec<Continuation>,
    threads: Option<rayon_core::ThreadPool>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    known: HashMap<B256, Arc<Tx>>,
    order: VecDeque<B256>,
    bytes: usize,
    /// The senders of evicted transactions, which receipts still need.
    senders: HashMap<B256, Address>,
    senders_order: VecDeque<B256>,
}

/// The result of looking up a transaction in the cache.
enum Known {
    Whole(Arc<Tx>),
    Sender(Address),
    Nothing,
}

impl Cache {
    fn get(&self, hash: &B256) -> Known {
        match (self.known.get(hash), self.senders.get(hash)) {
            (Some(tx), _) => Known::Whole(tx.clone()),
            (None, Some(sender)) => Known::Sender(*sender),
            (None, None) => Known::Nothing,
        }
    }

    fn forget(&mut self, hash: &B256) {
        let Some(gone) = self.known.remove(hash) else {
            return;
        };
        self.bytes -= gone.raw.len();
        self.add_sender(*hash, gone.sender());
    }

    fn add_sender(&mut self, hash: B256, sender: Address) {
        if self.senders.insert(hash, sender).is_some() {
            return;
        }
        self.senders_order.push_back(hash);
        if self.senders_order.len() > KNOWN_SENDERS
            && let Some(oldest) = self.senders_order.pop_front()
        {
            self.senders.remove(&oldest);
        }
    }

    fn add(&mut self, tx: &Arc<Tx>) {
        if self.known.insert(tx.hash, tx.clone()).is_some() {
            return;
        }
        self.order.push_back(tx.hash);
        self.bytes += tx.raw.len();
        while self.order.len() > CACHED_TRANSACTIONS || self.bytes > CACHED_BYTES {
            let Some(oldest) = self.order.pop_front() else {
                break;
            };
            self.forget(&oldest);
        }
    }
}

impl Checker {
    /// Creates a checker. With more than one thread, large batches are recovered in
    /// parallel.
    pub fn new(
        chain_id: u64,
        threads: usize,
    ) -> Result<Self, rayon_core::ThreadPoolBuildError> {
        let threads = match threads {
            0 | 1 => None,
            many => Some(
                rayon_core::ThreadPoolBuilder::new()
                    .num_threads(many)
                    .thread_name(|_| "recover".into())
                    .build()?,
            ),
        };
        Ok(Self {
            chain_id: chain_id.into(),
            allows_unprotected: false,
            unsigned: None,
            fork: Fork::default(),
            continuations: Vec::new(),
            threads,
            cache: Mutex::default(),
        })
    }

    /// Creates a single-threaded checker that first offers each transaction to
    /// `unsigned`.
    pub fn with_unsigned(
        chain_id: u64,
        unsigned: fn(&[u8], Fork) -> Option<Checked>,
    ) -> Self {
        Self {
            chain_id: chain_id.into(),
            allows_unprotected: false,
            unsigned: Some(unsigned),
            fork: Fork::default(),
            continuations: Vec::new(),
            threads: None,
            cache: Mutex::default(),
        }
    }

    /// Applies the genesis settings: the fork, continuations and unprotected
    /// transactions.
    pub fn of_genesis(self, genesis: &Value) -> Result<Self, Trouble> {
        let allowed = genesis["config"]["qbft"]["allow_unprotected_txs"].as_bool();
        let allows_unprotected = allowed.unwrap_or_default();
        let continuations = continuation::of_genesis(genesis)?;
        let has_blobs = self.unsigned.is_some();
        let fork = Fork { has_blobs, ..Fork::of_genesis(genesis)? };
        Ok(Self { allows_unprotected, fork, continuations, ..self })
    }

    pub fn chain_id(&self) -> u64 {
        self.chain_id.load(Ordering::Relaxed)
    }

    /// Returns the rules of a block, given its parent's state. A dev chain's never
    /// change.
    pub fn fork_at(&self, state: &State, number: u64) -> Result<Fork, Fault> {
        match self.unsigned {
            Some(_) => Ok(self.fork),
            None => changes::fork_at(state, number, self.fork),
        }
    }

    /// Sets the chain id that transactions must use, and clears the cache.
    pub fn set_chain_id(&self, chain_id: u64) {
        self.chain_id.store(chain_id, Ordering::Relaxed);
        *self.cache.lock().unwrap_or_else(PoisonError::into_inner) = Cache::default();
    }

    /// Runs all checks except sender recovery. Returns `Continue` if recovery is still
    /// needed.
    fn check_known(
        &self,
        raw: &[u8],
        hash: B256,
        known: &Known,
    ) -> ControlFlow<Checked, Fields> {
        if let Known::Whole(tx) = known {
            return ControlFlow::Break(Ok(tx.clone()));
        }
        if let Some(decided) =
            self.unsigned.and_then(|unsigned| unsigned(raw, self.fork))
        {
            return ControlFlow::Break(decided);
        }
        let checked =
            check_fields(raw, self.chain_id(), self.allows_unprotected, self.fork);
        match (checked, known) {
            (Err(refusal), _) => ControlFlow::Break(Err(refusal)),
            (Ok(fields), Known::Sender(sender)) => {
                let tx = sent(raw, hash, fields, Some(*sender));
                ControlFlow::Break(tx.map(Arc::new))
            }
            (Ok(fields), _) => ControlFlow::Continue(fields),
        }
    }

    fn check_some(
        &self,
        raws: &[&[u8]],
        hashes: &[B256],
        known: &[Known],
    ) -> Vec<Checked> {
        let checked: Vec<ControlFlow<Checked, Fields>> = raws
            .iter()
            .zip(hashes)
            .zip(known)
            .map(|((raw, hash), known)| self.check_known(raw, *hash, known))
            .collect();
        let open = checked.iter().filter_map(|checked| match checked {
            ControlFlow::Continue(fields) => Some(fields),
            ControlFlow::Break(_) => None,
        });
        let messages: Vec<_> = open.clone().map(|fields| &fields.message).collect();
        let hashed = open.zip(hash_all(&messages));
        let unknown: Vec<_> =
            hashed.map(|(fields, hash)| signed(fields, hash)).collect();
        let mut signers = signers::recover_all(&unknown).into_iter();
        let finish = |((checked, raw), hash): ((_, &&[u8]), &B256)| match checked {
            ControlFlow::Break(checked) => checked,
            ControlFlow::Continue(fields) => {
                sent(raw, *hash, fields, signers.next().flatten()).map(Arc::new)
            }
        };
        checked.into_iter().zip(raws).zip(hashes).map(finish).collect()
    }

    /// Evicts finalized transactions from the cache to make room for new ones.
    pub fn forget(&self, hashes: &[B256]) {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        hashes.iter().for_each(|hash| cache.forget(hash));
    }

    /// Notes who signed a transaction, so that its sender need not be recovered.
    pub fn remember_sender(&self, hash: B256, sender: Address) {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.add_sender(hash, sender);
    }

    /// Runs a closure on the checker's thread pool, so that nested work uses only that
    /// pool.
    pub fn install<T: Send>(&self, run: impl FnOnce() -> T + Send) -> T {
        match &self.threads {
            Some(pool) => pool.install(run),
            None => run(),
        }
    }

    /// Runs `check_all` under a block's fork, which may reject more than the genesis
    /// fork.
    pub fn check_for(&self, raws: &[&[u8]], fork: Fork) -> Vec<Checked> {
        let checked = self.check_all(raws);
        if fork.spec == self.fork.spec {
            return checked;
        }
        let again = |found: Checked| {
            let tx = found?;
            check_unsigned(&tx.env, fork).map(|()| tx)
        };
        checked.into_iter().map(again).collect()
    }

    /// Checks each transaction and returns the results in input order.
    pub fn check_all(&self, raws: &[&[u8]]) -> Vec<Checked> {
        let _span = Span::begin(Phase::Recover);
        let hashes = hash_all(raws);
        let known: Vec<Known> = {
            let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
            hashes.iter().map(|hash| cache.get(hash)).collect()
        };
        let is_new: Vec<bool> =
            known.iter().map(|known| matches!(known, Known::Nothing)).collect();
        let at_once = SIGNATURES_AT_ONCE;
        let some = |((raws, hashes), known): ((&[&[u8]], &[B256]), &[Known])| {
            self.check_some(raws, hashes, known)
        };
        let (hashes, known) = (hashes.chunks(at_once), known.chunks(at_once));
        let parts: Vec<_> = raws.chunks(at_once).zip(hashes).zip(known).collect();
        let checked: Vec<Vec<Checked>> = match &self.threads {
            Some(pool) if raws.len() >= PARALLEL_SIGNATURES => {
                pool.install(|| parallel::each(&parts, &|part| some(*part)))
            }
            _ => parts.into_iter().map(some).collect(),
        };
        let checked: Vec<Checked> = checked.into_iter().flatten().collect();
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        for (checked, is_new) in checked.iter().zip(is_new) {
            // Only new transactions are cached, not finalized ones whose sender is
            // looked up again.
            if let Ok(tx) = checked
                && is_new
            {
                cache.add(tx);
            }
        }
        checked
    }
}

#[cfg(test)]
#[test]
fn who_sent_what_was_let_go_is_remembered_and_not_recovered() {
    use alloy_consensus::{SignableTransaction, TxEip1559, TxEnvelope};
    use alloy_eips::eip2718::Encodable2718;

    let tx = TxEip1559 { chain_id: 7, gas_limit: 60_000, ..TxEip1559::default() };
    let signature = alloy_primitives::Signature::new(U256::ONE, U256::ONE, false);
    let raw = TxEnvelope::from(tx.into_signed(signature)).encoded_2718();
    let checker = Checker::new(7, 1).expect("one thread");
    let sender =
        |checker: &Checker| checker.check_all(&[&raw]).remove(0).map(|tx| tx.sender());
    let recovered = sender(&checker).expect("a key that signed");
    checker.forget(&[keccak256(&raw)]);
    let mut cache = checker.cache.lock().expect("not poisoned");
    let other = Address::repeat_byte(9);
    assert_eq!(cache.senders.insert(keccak256(&raw), other), Some(recovered));
    drop(cache);
    assert_eq!(sender(&checker).ok(), Some(other));
    // Changing the chain id invalidates the cached results.
    checker.set_chain_id(8);
    assert!(sender(&checker).is_err());
    checker.set_chain_id(7);
    assert_eq!(sender(&checker).ok(), Some(recovered));
}
