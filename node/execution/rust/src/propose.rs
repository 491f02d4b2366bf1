//! Block building (`build`) and block validation (`execute`), shared by all engines.

use std::sync::Arc;
use std::time::{Duration, Instant};

use alloy_primitives::{Address, B256};

use crate::block::{Execution, Failed, Finished};
use crate::error::{Fault, Kind, Refusal, Trouble};
use crate::header::{Block, Header};
use crate::machine::{Env, Fork, rules};
use crate::store::Store;
use crate::trie::list::list_root;
use crate::tx::{Checker, Tx};
use crate::version::{Executed, Pending, Version, extra_data, validators_after};

/// The gas, size and time limits for building a block.
pub struct Limits {
    pub gas: u64,
    pub bytes: usize,
    /// The wall-clock time after which no transaction is started, and also the CPU time
    /// budget of each transaction.
    pub time: Duration,
}

/// A block that was built.
pub struct Built {
    pub block: Vec<u8>,
    pub executed: Arc<Executed>,
    /// The input indices of the included transactions.
    pub included: Vec<usize>,
    /// The input indices of the rejected transactions, each with the reason.
    pub refused: Vec<(usize, Refusal)>,
}

/// An engine's committed states and pending blocks, as needed to build and execute
/// blocks.
pub trait Chain {
    fn store(&self) -> &Arc<Store>;
    fn checker(&self) -> &Arc<Checker>;
    /// Returns the state after a committed block.
    fn version(&self, digest: &B256) -> Result<Arc<Version>, Trouble>;
    /// Returns the execution result of a pending block.
    fn pending(&self, digest: &B256) -> Option<Arc<Executed>>;
    /// Keeps an executed block until it is committed or discarded.
    fn keep(&self, pending: Pending);

    /// Builds a block on the parent from the transactions that fit.
    ///
    /// A transaction whose nonce is too high or whose fee is too low may become valid
    /// later, so it is skipped without being rejected.
    fn build(
        &self,
        parent_header: &[u8],
        env: Env,
        raws: &[&[u8]],
        limits: &Limits,
    ) -> Result<Built, Trouble> {
        let began = Instant::now();
        let parent_header = Header::decode(parent_header).map_err(Trouble::Usage)?;
        let parent = self.version(&parent_header.digest)?;
        follows(&parent, env.number).map_err(Trouble::Usage)?;
        let fork = self.checker().fork_at(&parent.state, env.number)?;
        let checked = self.checker().check_for(raws, fork);
        let mut execution = begin(self, &parent, env.clone(), fork)?;
        let (mut included, mut refused) = (Vec::new(), Vec::new());
        let mut room = limits.bytes;
        for (at, checked) in checked.into_iter().enumerate() {
            if began.elapsed() >= limits.time {
                break;
            }
            let outcome = match checked {
                Err(refusal) => Err(Failed::Refused(refusal)),
                Ok(tx) if !fits(&execution, &tx, limits, room) => {
                    execution.check(&tx).map(|()| false).map_err(Failed::Refused)
                }
                Ok(tx) => execution.run(&tx, Some(limits.time)).map(|()| {
                    room -= tx.raw.len();
                    true
                }),
            };
            match outcome {
                Ok(true) => included.push(at),
                Ok(false) => {}
                Err(Failed::Fault(fault)) => return Err(fault.into()),
                Err(Failed::TimedOut) => {
                    let message = "ran longer than a block may take to build";
                    refused.push((at, Refusal::new(Kind::Unbuildable, message)));
                }
                Err(Failed::Refused(refusal)) => {
                    let is_transient = matches!(
                        refusal.kind,
                        Kind::NonceTooHigh | Kind::FeeTooLow | Kind::BlobFeeTooLow
                    );
                    if !is_transient {
                        refused.push((at, refusal));
                    }
                }
            }
        }
        let closed = execution.close()?;
        let finished = self.checker().install(|| closed.finish())?;
        let validators = validators_after(&parent, &finished.state)?;
        let extra = extra_data(validators.as_deref(), &parent.extra_data);
        let header = Header::seal(parent.position.digest, &env, &finished, extra);
        let block = Block::encode(&header, &finished.raws);
        let executed = keep(self, &parent, &header, finished, validators);
        Ok(Built { block, executed, included, refused })
    }

    /// Executes a block on its parent's committed state and verifies its header.
    ///
    /// Returns `Trouble::Late` if the optional time limit expires. The limit is checked
    /// between transactions, and is also the CPU time budget of each one.
    ///
    /// A block without a time limit has the votes of a quorum. It is also valid with the
    /// result of an earlier release, which did not check balances for overflow.
    fn execute(
        &self,
        block: &[u8],
        time: Option<Duration>,
    ) -> Result<Arc<Executed>, Trouble> {
        match self.execute_once(block, time, true) {
            Err(Trouble::Invalid(reason)) if time.is_none() => {
                match self.execute_once(block, None, false) {
                    Err(Trouble::Invalid(_)) => Err(Trouble::Invalid(reason)),
                    result => result,
                }
            }
            result => result,
        }
    }

    /// Executes a block with or without the checks of `overflow`.
    fn execute_once(
        &self,
        block: &[u8],
        time: Option<Duration>,
        checks_overflow: bool,
    ) -> Result<Arc<Executed>, Trouble> {
        let end = time.and_then(|time| Instant::now().checked_add(time));
        let Block { header, transactions } =
            Block::decode(block).map_err(Trouble::Invalid)?;
        let number = header.inner.number;
        let parent = self.version(&header.inner.parent_hash)?;
        follows(&parent, number).map_err(Trouble::Invalid)?;
        let raws: Vec<&[u8]> =
            transactions.into_iter().map(|range| &block[range]).collect();
        if let Some(executed) = self.pending(&header.digest) {
            // The block hash covers only the header, so the body must be checked
            // against it.
            if list_root(&raws) != header.inner.transactions_root {
                let message = format!(
                    "block {number}: the transactions are not those of the header"
                );
                return Err(Trouble::Invalid(message));
            }
            return Ok(executed);
        }
        let fork = self.checker().fork_at(&parent.state, number)?;
        let mut execution = begin(self, &parent, header.env(), fork)?;
        if !checks_overflow {
            execution.skip_overflow_checks();
        }
        let checked = self.checker().check_for(&raws, fork);
        for (at, checked) in checked.into_iter().enumerate() {
            let refused = |refusal: Refusal| {
                Trouble::Invalid(format!("transaction {at}: {refusal}"))
            };
            let late = || {
                let ms = time.unwrap_or_default().as_millis();
                Trouble::Late(format!(
                    "block {number} runs longer than its limit of {ms} ms"
                ))
            };
            if end.is_some_and(|end| Instant::now() >= end) {
                return Err(late());
            }
            let tx = checked.map_err(refused)?;
            execution.check(&tx).map_err(refused)?;
            if !execution.has_room(&tx) {
                let message = format!("transaction {at} exceeds the block's gas limit");
                return Err(Trouble::Invalid(message));
            }
            execution.run(&tx, time).map_err(|failed| match failed {
                Failed::Refused(refusal) => refused(refusal),
                Failed::TimedOut => late(),
                Failed::Fault(fault) => fault.into(),
            })?;
        }
        let closed = execution.close()?;
        let finished = self.checker().install(|| closed.finish())?;
        let validators = validators_after(&parent, &finished.state)?;
        let extra = extra_data(validators.as_deref(), &parent.extra_data);
        let wrong = header.differences(&finished, &extra);
        if !wrong.is_empty() {
            return Err(Trouble::Invalid(format!("block {number}: {wrong}")));
        }
        Ok(keep(self, &parent, &header, finished, validators))
    }
}

fn begin<'a, C: Chain + ?Sized>(
    chain: &'a C,
    parent: &'a Version,
    env: Env,
    fork: Fork,
) -> Result<Execution<'a>, Fault> {
    let checker = chain.checker();
    let (rules, store) = (rules(checker.chain_id(), fork), chain.store());
    Execution::begin(
        &parent.state,
        store,
        &parent.position,
        rules,
        env,
        &checker.continuations,
    )
}

fn keep<C: Chain + ?Sized>(
    chain: &C,
    parent: &Version,
    header: &Header,
    finished: Finished,
    validators: Option<Vec<Address>>,
) -> Arc<Executed> {
    let pending = Pending::new(parent, header, finished, validators);
    let executed = pending.executed.clone();
    chain.keep(pending);
    executed
}

fn follows(parent: &Version, number: u64) -> Result<(), String> {
    let expected = parent.position.number + 1;
    match number == expected {
        true => Ok(()),
        false => Err(format!(
            "block {number} does not follow its parent, block {}",
            expected - 1
        )),
    }
}

fn fits(execution: &Execution<'_>, tx: &Tx, limits: &Limits, room: usize) -> bool {
    let gas = execution.results.total_gas.saturating_add(tx.env.gas_limit);
    gas <= limits.gas && execution.has_room(tx) && tx.raw.len() <= room
}
