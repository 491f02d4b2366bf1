//! The state and validator set after each committed or pending block.

use std::sync::{Arc, Mutex};

use alloy_primitives::{Address, B256, Bytes, U256, address};

use crate::block::Finished;
use crate::database::Changes;
use crate::error::Fault;
use crate::header::Header;
use crate::state::State;
use crate::store::Position;
use crate::trie::Replaced;

/// Maximum number of pending blocks (`MAX_PENDING_BLOCKS`). The oldest is dropped
/// first.
const PENDING_BLOCKS: usize = 16;
/// The contract that stores the validator set (`node/chain/contracts.py`).
const VALIDATOR_CONTRACT: Address =
    address!("0x0000000000000000000000000000000000007101");
const MAX_VALIDATORS: u64 = 64;

/// The state after a committed or pending block.
pub struct Version {
    pub position: Position,
    pub state: State,
    pub extra_data: Bytes,
    pub validators: Option<Vec<Address>>,
    /// The number of accounts and slots that changed since the previous version.
    pub change_count: usize,
    /// The previous version's pages that this version replaced.
    pub replaced: Mutex<Replaced>,
}

/// The result of executing a block, as returned to the node.
pub struct Executed {
    pub digest: B256,
    pub state_root: B256,
    pub receipts: Vec<Vec<u8>>,
    pub gas_used: Vec<u64>,
    pub created: Vec<Option<Address>>,
    pub validators: Option<Vec<Address>>,
    pub touched: Vec<(Address, u64, U256)>,
    pub observed: u8,
    pub last_output: Bytes,
}

/// An executed block that is neither committed nor discarded.
pub struct Pending {
    pub parent: B256,
    pub version: Arc<Version>,
    pub changes: Changes,
    pub executed: Arc<Executed>,
    /// The hashes of its transactions.
    pub hashes: Vec<B256>,
}

impl Pending {
    pub fn new(
        parent: &Version,
        header: &Header,
        finished: Finished,
        validators: Option<Vec<Address>>,
    ) -> Self {
        let executed = Executed {
            digest: header.digest,
            state_root: finished.state_root,
            receipts: finished.results.receipts,
            gas_used: finished.results.gas_used,
            created: finished.results.created,
            validators: validators.clone(),
            touched: finished.touched,
            observed: finished.results.observed,
            last_output: finished.results.last_output,
        };
        let version = Version {
            position: parent.position.followed_by(header.digest),
            state: finished.state,
            extra_data: header.inner.extra_data.clone(),
            validators,
            change_count: finished.changes.count(),
            replaced: Mutex::new(finished.replaced),
        };
        Self {
            parent: parent.position.digest,
            version: Arc::new(version),
            changes: finished.changes,
            executed: Arc::new(executed),
            hashes: finished.results.hashes,
        }
    }
}

/// Adds a pending block and drops the oldest if there are too many. A block at or below
/// the head is ignored, since it cannot be committed again.
pub fn keep_latest(all: &mut Vec<Pending>, pending: Pending, head: u64) {
    if pending.version.position.number <= head {
        return;
    }
    while all.len() >= PENDING_BLOCKS {
        all.remove(0);
    }
    all.push(pending);
}

/// Returns a state's validators in ascending order, or `None` if their storage is
/// malformed.
pub fn read_validators(state: &State) -> Result<Option<Vec<Address>>, Fault> {
    let slot = |at: u64| state.slot(&VALIDATOR_CONTRACT, &U256::from(at));
    let length = slot(0)?;
    if length.is_zero() || length > U256::from(MAX_VALIDATORS) {
        return Ok(None);
    }
    let words: Result<Vec<U256>, Fault> = (1..=length.to()).map(slot).collect();
    let words = words?;
    let is_sound = words.is_sorted_by(|a, b| a < b)
        && !words[0].is_zero()
        && words[words.len() - 1].bit_len() <= 160;
    let to_address = |word: &U256| Address::from_word((*word).into());
    Ok(is_sound.then(|| words.iter().map(to_address).collect()))
}

/// Returns the validators after a block, rereading them only if their storage changed.
pub fn validators_after(
    parent: &Version,
    state: &State,
) -> Result<Option<Vec<Address>>, Fault> {
    let root = |state: &State| -> Result<Option<B256>, Fault> {
        let account = state.account(&VALIDATOR_CONTRACT)?;
        Ok(account.map(|account| account.storage_root()))
    };
    // A fork ignores the upstream chain's validators, since they do not sign its
    // blocks.
    if state.space().is_over_another || root(&parent.state)? == root(state)? {
        return Ok(parent.validators.clone());
    }
    read_validators(state)
}

/// Returns a header's `extraData`: the hash of the validator set, or the parent's value
/// if the set is malformed.
pub fn extra_data(validators: Option<&[Address]>, parent: &Bytes) -> Bytes {
    match validators {
        None => parent.clone(),
        Some(set) => {
            let joined: Vec<u8> = set.iter().flat_map(|address| address.0.0).collect();
            alloy_primitives::keccak256(joined).into()
        }
    }
}
