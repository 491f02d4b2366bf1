//! Reads of old states through the history index, at a cost that does not depend on their age.
//!
//! The value of an account or slot after block N is in the undo record of the first later
//! block that changed it. If no block did, it is the value in a newer state. The history index
//! finds that block among the saved ones; the few unsaved ones are searched in memory.
//! This yields values but no trie, so proofs and state roots need `window::Journey::run`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

use alloy_primitives::{B256, U256};

use crate::error::Fault;
use crate::history::{Undo, account_key, slot_key, wipe_key};
use crate::state::{AccountChange, AccountInfo, Earlier};
use crate::store::{Past, Store};
use crate::version::Version;

/// Maximum size of the undo records that one view caches.
const CACHED_BYTES: usize = 8 << 20;

/// The old values that were overwritten between block `number` and a newer version.
pub struct Archived {
    store: Arc<Store>,
    number: u64,
    /// Holding the version keeps its pages readable.
    newer: Arc<Version>,
    unsaved: BTreeMap<u64, Past>,
    cached: Mutex<HashMap<u64, Arc<Undo>>>,
}

impl Archived {
    pub fn new(
        store: Arc<Store>,
        number: u64,
        newer: Arc<Version>,
        unsaved: BTreeMap<u64, Past>,
    ) -> Self {
        Self { store, number, newer, unsaved, cached: Mutex::default() }
    }

    /// Finds the first later block whose change to `owner` makes `find` return a value.
    /// Index keys are truncated, so every candidate is checked against its undo record.
    fn first<T>(
        &self,
        index_key: u128,
        owner: &B256,
        find: impl Fn(&AccountChange) -> Option<T>,
    ) -> Result<Option<(u64, T)>, Fault> {
        let last = self.newer.position.number;
        let mut after = self.number;
        while let Some(number) = self.store.next_change(index_key, after, last)? {
            if let Some(found) = self.undo(number)?.change_of(owner)?.and_then(&find) {
                return Ok(Some((number, found)));
            }
            after = number;
        }
        for (number, past) in self.unsaved.range(self.number + 1..=last) {
            if let Some(found) = past.undo.change_of(owner)?.and_then(&find) {
                return Ok(Some((*number, found)));
            }
        }
        Ok(None)
    }

    fn undo(&self, number: u64) -> Result<Arc<Undo>, Fault> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = cached.get(&number) {
            return Ok(found.clone());
        }
        let record = self.store.undo(number)?;
        let record =
            record.ok_or_else(|| Fault::corrupt("an undo record is missing"))?;
        if cached.values().map(|undo| undo.record.len()).sum::<usize>() > CACHED_BYTES {
            cached.clear();
        }
        let undo = Arc::new(Undo::new(record, self.store.roots(number)?));
        Ok(cached.entry(number).or_insert(undo).clone())
    }
}

impl Earlier for Archived {
    fn account(&self, key: &B256) -> Result<Option<Option<AccountInfo>>, Fault> {
        let found = self.first(account_key(key), key, |change| Some(change.info))?;
        Ok(found.map(|(_, info)| info))
    }

    fn storage_root(&self, key: &B256) -> Result<Option<Option<B256>>, Fault> {
        let Some((number, ())) = self.first(account_key(key), key, |_| Some(()))?
        else {
            return Ok(None);
        };
        match self.unsaved.get(&number) {
            Some(past) => past.undo.root_of(key).map(Some),
            None => self.undo(number)?.root_of(key).map(Some),
        }
    }

    fn slot(&self, owner: &B256, key: &B256) -> Result<Option<U256>, Fault> {
        let listed = |change: &AccountChange| {
            let at = change.slots.binary_search_by_key(key, |slot| slot.0).ok()?;
            Some(change.slots[at].1)
        };
        // The record of a wipe lists all former slots, so a slot that it omits was zero.
        let wiped = |change: &AccountChange| {
            let is_wipe = change.is_wiped && change.info.is_some();
            is_wipe.then(|| listed(change).unwrap_or_default())
        };
        let written = self.first(slot_key(owner, key), owner, listed)?;
        let wiped = self.first(wipe_key(owner), owner, wiped)?;
        let earliest = written.into_iter().chain(wiped).min_by_key(|found| found.0);
        Ok(earliest.map(|(_, word)| word))
    }
}
