//! A cache of the upstream chain that a dev chain forked.
//!
//! A fork's own state holds only what changed after the fork, and all other values come
//! from upstream (`State::over_another`). A value that has not been fetched reads as
//! empty and is recorded as missing; the caller then fetches it and retries
//! (`node/execution/dev.py`). Entries are never evicted, because the upstream block
//! cannot change.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use alloy_primitives::{Address, B256, KECCAK256_EMPTY, U256};
use revm::bytecode::Bytecode;

use crate::error::Fault;
use crate::state::{Account, OWN_STORAGE};

/// Accounts, code and slots that were fetched from the forked chain.
pub struct Remote {
    /// The offset that the NUMBER opcode adds to the block height. It is needed for
    /// rollups that show contracts the block number of their base chain.
    pub number_ahead: u64,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    accounts: HashMap<Address, Account>,
    slots: HashMap<(Address, U256), U256>,
    digests: HashMap<u64, B256>,
    codes: HashMap<B256, Bytecode>,
    missing: Missing,
}

/// The accounts, slots and block hashes that were read but have not been fetched yet.
#[derive(Clone, Default)]
pub struct Missing {
    pub accounts: BTreeSet<Address>,
    pub slots: BTreeSet<(Address, U256)>,
    pub digests: BTreeSet<u64>,
}

/// Accounts, slots and block hashes fetched from upstream.
pub struct Known {
    pub accounts: Vec<(Address, Account, Bytecode)>,
    pub slots: Vec<(Address, U256, U256)>,
    pub digests: Vec<(u64, B256)>,
}

impl Remote {
    pub fn new(number_ahead: u64) -> Self {
        Self { number_ahead, inner: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an account, preferring the local version `own`, or `None` if it does not
    /// exist.
    pub fn account(
        &self,
        address: &Address,
        own: Option<Account>,
    ) -> Result<Option<Account>, Fault> {
        if let Some(own) = own {
            let is_gone = own.is_empty() && !has_words(&own)?;
            return Ok((!is_gone).then_some(own));
        }
        let mut inner = self.lock();
        let Some(found) = inner.accounts.get(address) else {
            inner.missing.accounts.insert(*address);
            return Ok(None);
        };
        Ok((!found.is_empty()).then(|| found.clone()))
    }

    /// Returns a slot's value, preferring the local account `own`. `key` is the slot's
    /// hash.
    pub fn slot(
        &self,
        address: &Address,
        slot: &U256,
        own: Option<&Account>,
        key: &B256,
    ) -> Result<U256, Fault> {
        if let Some(storage) = own.and_then(|own| own.storage.as_deref()) {
            if let Some(word) = storage.get(key)? {
                return Ok(word.word());
            }
            if storage.get(&OWN_STORAGE)?.is_some() {
                return Ok(U256::ZERO);
            }
        }
        let mut inner = self.lock();
        match inner.accounts.get(address) {
            None => {
                inner.missing.accounts.insert(*address);
            }
            // An account with neither a nonce nor code cannot have storage.
            Some(found) if found.nonce == 0 && found.code_hash == KECCAK256_EMPTY => {
                return Ok(U256::ZERO);
            }
            Some(_) => {}
        }
        let place = (*address, *slot);
        if let Some(word) = inner.slots.get(&place) {
            return Ok(*word);
        }
        inner.missing.slots.insert(place);
        Ok(U256::ZERO)
    }

    /// Returns the hash of an upstream block, or records it as missing and returns
    /// zero.
    pub fn digest(&self, number: u64) -> B256 {
        let mut inner = self.lock();
        let found = inner.digests.get(&number).copied();
        if found.is_none() {
            inner.missing.digests.insert(number);
        }
        found.unwrap_or_default()
    }

    pub fn code(&self, hash: &B256) -> Option<Bytecode> {
        self.lock().codes.get(hash).cloned()
    }

    /// Adds fetched values to the cache and clears the record of missing values.
    pub fn learn(&self, known: Known) {
        let mut inner = self.lock();
        for (address, account, code) in known.accounts {
            if account.code_hash != KECCAK256_EMPTY {
                inner.codes.insert(account.code_hash, code);
            }
            inner.accounts.entry(address).or_insert(account);
        }
        for (address, slot, word) in known.slots {
            inner.slots.entry((address, slot)).or_insert(word);
        }
        inner.digests.extend(known.digests);
        inner.missing = Missing::default();
    }

    /// Returns the values that were found missing since the last call to `learn`.
    pub fn missing(&self) -> Missing {
        self.lock().missing.clone()
    }
}

/// Returns whether an account has a nonzero slot in the local state.
pub fn has_words(account: &Account) -> Result<bool, Fault> {
    let mut found = false;
    if let Some(storage) = account.storage.as_deref() {
        storage.for_each(&mut |key, word| {
            found |= *key != OWN_STORAGE && !word.word().is_zero();
            Ok(())
        })?;
    }
    Ok(found)
}
