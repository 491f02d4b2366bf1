//! What is known of the chain that a dev chain forked.
//!
//! The state of a forked chain holds what was changed since; whatever it does not hold is as
//! the other chain has it (`State::over_another`). What is not known yet reads as nothing and
//! is noted as missing: the caller learns it and runs again (`node/execution/dev.py`).
//! Nothing is forgotten, since a block of the other chain never changes.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use alloy_primitives::{Address, B256, KECCAK256_EMPTY, U256};
use revm::bytecode::Bytecode;

use crate::error::Fault;
use crate::state::{Account, OWN_STORAGE};

/// Accounts, code and slots that were fetched from the forked chain.
pub struct Remote {
    /// What the opcode NUMBER says beyond the height of a block: a rollup shows its
    /// contracts the blocks of the chain below.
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

/// What was wanted and is not known: accounts, slots, and numbers of blocks whose hash is.
#[derive(Clone, Default)]
pub struct Missing {
    pub accounts: BTreeSet<Address>,
    pub slots: BTreeSet<(Address, U256)>,
    pub digests: BTreeSet<u64>,
}

/// Accounts with their code, slots with their word, and hashes of blocks.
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

    /// An account of which the state holds `own`; none where there is nothing.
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

    /// A slot, of whose account the state holds `own`; `key` is the hash of its number.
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
            // Only code writes storage, and whoever has some has a nonce.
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

    /// The hash of one of its blocks.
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

    /// Adds what is not known yet; nothing is missing then.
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

    /// What was missing since something was learned.
    pub fn missing(&self) -> Missing {
        self.lock().missing.clone()
    }
}

/// Whether any slot of an account is set that the state itself holds.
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
