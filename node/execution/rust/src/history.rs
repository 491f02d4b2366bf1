//! Undo records, from which historical states are rebuilt.
//!
//! The newest states are full versions in memory. An older state is rebuilt from the
//! nearest newer one by restoring the values that the blocks in between overwrote, at a
//! cost proportional to those changes. Undo records stay on disk until they are pruned,
//! so this works after a restart and, on an archive node, for every block. An archive
//! node also indexes the records by account and slot, to read single values without
//! rewinding (`archive`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::OnceLock;

use alloy_primitives::{B256, U256};

use crate::error::Fault;
use crate::state::{Account, AccountChange, State, read_word, write_word};
use crate::trie::take;

/// Encodes a block's undo record.
pub fn encode(changes: &[(B256, AccountChange)]) -> Vec<u8> {
    let slots: usize = changes.iter().map(|(_, change)| change.slots.len()).sum();
    let mut out = Vec::with_capacity(changes.len() * 96 + slots * 48);
    for (key, change) in changes {
        out.extend_from_slice(key.as_slice());
        out.push(u8::from(change.info.is_some()) | u8::from(change.is_wiped) << 1);
        if let Some((nonce, balance, code_hash)) = &change.info {
            write_word(&U256::from(*nonce), &mut out);
            write_word(balance, &mut out);
            out.extend_from_slice(code_hash.as_slice());
        }
        out.extend_from_slice(&(change.slots.len() as u32).to_be_bytes());
        for (slot, word) in &change.slots {
            out.extend_from_slice(slot.as_slice());
            write_word(word, &mut out);
        }
    }
    out
}

pub fn decode(mut record: &[u8]) -> Result<Vec<(B256, AccountChange)>, Fault> {
    let from = &mut record;
    let mut changes = Vec::new();
    while !from.is_empty() {
        let key = B256::from_slice(take(from, 32)?);
        let parts = take(from, 1)?[0];
        let mut change =
            AccountChange { is_wiped: parts & 2 != 0, ..Default::default() };
        if parts & 1 != 0 {
            let nonce = read_word(from)?.saturating_to();
            let balance = read_word(from)?;
            change.info = Some((nonce, balance, B256::from_slice(take(from, 32)?)));
        }
        let count = take(from, 4)?;
        let count = u32::from_be_bytes([count[0], count[1], count[2], count[3]]);
        for _ in 0..count {
            let slot = B256::from_slice(take(from, 32)?);
            change.slots.push((slot, read_word(from)?));
        }
        changes.push((key, change));
    }
    Ok(changes)
}

/// Encodes the storage roots that the changed accounts have in `state`, in the order of
/// `changes`. An account without storage is written as zero, which takes one byte.
pub fn encode_roots(
    state: &State,
    changes: &[(B256, AccountChange)],
) -> Result<Vec<u8>, Fault> {
    let mut out = Vec::new();
    for (key, _) in changes {
        let account = state.account_at(key)?.filter(|found| found.storage.is_some());
        let root = account.map_or(B256::ZERO, |found| found.storage_root());
        write_word(&root.into(), &mut out);
    }
    Ok(out)
}

/// The undo record of a block, decoded when it is first searched.
#[derive(Default)]
pub struct Undo {
    pub record: Vec<u8>,
    /// The result of `encode_roots` for the state before the block. It is stored apart
    /// from `record`, and is empty unless an archive node of this version wrote it.
    pub roots: Vec<u8>,
    decoded: OnceLock<Result<Vec<(B256, AccountChange)>, Fault>>,
}

impl Undo {
    pub fn new(record: Vec<u8>, roots: Vec<u8>) -> Self {
        Self { record, roots, decoded: OnceLock::new() }
    }

    fn changes(&self) -> Result<&Vec<(B256, AccountChange)>, Fault> {
        self.decoded.get_or_init(|| decode(&self.record)).as_ref().map_err(Fault::clone)
    }

    /// Returns an account's values before the block, if the block changed the account.
    pub fn change_of(&self, key: &B256) -> Result<Option<&AccountChange>, Fault> {
        let changes = self.changes()?;
        let at = changes.binary_search_by_key(key, |change| change.0).ok();
        Ok(at.map(|at| &changes[at].1))
    }

    /// Returns a changed account's storage root before the block, if it was recorded.
    pub fn root_of(&self, key: &B256) -> Result<Option<B256>, Fault> {
        let mut from = &self.roots[..];
        for (owner, _) in self.changes()? {
            if from.is_empty() {
                break;
            }
            let root = B256::from(read_word(&mut from)?);
            if owner == key {
                let empty = Account::default().storage_root();
                return Ok(Some(if root.is_zero() { empty } else { root }));
            }
        }
        Ok(None)
    }
}

/// The low bits of a key of the history index, which hold the block number.
pub const NUMBER_MASK: u128 = u32::MAX as u128;

fn half(hash: &B256, at: usize) -> u128 {
    u128::from_be_bytes(hash.as_chunks::<16>().0[at])
}

/// Returns the history index key of an account, without a block number.
pub fn account_key(owner: &B256) -> u128 {
    half(owner, 0) & !NUMBER_MASK
}

/// Returns the key under which the removal of an account's whole storage is indexed.
pub fn wipe_key(owner: &B256) -> u128 {
    !half(owner, 0) & !NUMBER_MASK
}

/// Returns the history index key of a slot, without a block number.
pub fn slot_key(owner: &B256, slot: &B256) -> u128 {
    (half(owner, 1) ^ half(slot, 0)) & !NUMBER_MASK
}

/// Appends the history index keys of a block's undo record.
pub fn index_keys(
    number: u64,
    record: &[u8],
    keys: &mut Vec<u128>,
) -> Result<(), Fault> {
    let number = u128::from(number);
    for (owner, change) in decode(record)? {
        keys.push(account_key(&owner) | number);
        if change.is_wiped && change.info.is_some() {
            keys.push(wipe_key(&owner) | number);
        }
        keys.extend(change.slots.iter().map(|slot| slot_key(&owner, &slot.0) | number));
    }
    Ok(())
}

/// The merged undo records of several blocks. Records are added oldest first, and the
/// oldest record of each value wins.
#[derive(Default)]
pub struct Rewind {
    accounts: BTreeMap<B256, Old>,
    len: usize,
    read: usize,
}

struct Old {
    info: Option<(u64, U256, B256)>,
    is_wiped: bool,
    slots: BTreeMap<B256, U256>,
}

impl Rewind {
    /// Returns the number of accounts and slots to restore.
    pub fn size(&self) -> usize {
        self.len
    }

    /// Returns the number of changes in the added records, counting repeated ones.
    pub fn read(&self) -> usize {
        self.read
    }

    pub fn add(&mut self, record: &[u8]) -> Result<(), Fault> {
        for (key, change) in decode(record)? {
            self.read += 1 + change.slots.len();
            let old = match self.accounts.entry(key) {
                Entry::Occupied(found) => found.into_mut(),
                Entry::Vacant(place) => {
                    self.len += 1;
                    place.insert(Old {
                        info: change.info,
                        is_wiped: false,
                        slots: BTreeMap::new(),
                    })
                }
            };
            if old.is_wiped {
                continue;
            }
            old.is_wiped = change.is_wiped;
            let known = old.slots.len();
            for (slot, word) in change.slots {
                old.slots.entry(slot).or_insert(word);
            }
            self.len += old.slots.len() - known;
        }
        Ok(())
    }

    /// Returns the changes in the sorted order that `State::apply` requires.
    pub fn changes(self) -> Vec<(B256, AccountChange)> {
        let change = |old: Old| AccountChange {
            info: old.info,
            is_wiped: old.is_wiped,
            slots: old.slots.into_iter().collect(),
        };
        self.accounts.into_iter().map(|(key, old)| (key, change(old))).collect()
    }
}
