//! The EVM's database over a state, and the changes that an execution produces.

use std::collections::HashMap;

use alloy_primitives::{Address, B256, U256};
use foldhash::fast::RandomState;
use revm::Database;
use revm::bytecode::Bytecode;
use revm::handler::MainnetContext;
use revm::state::{AccountInfo, EvmState};

use crate::error::Fault;
use crate::keccak::{self, hash_all, takes_four};
use crate::remote::has_words;
use crate::state::{Account, AccountChange, Slot, State, sort};
use crate::store::{Position, Store};
use crate::trie::row::get_row;

pub type Fast<K, V> = HashMap<K, V, RandomState>;

/// The state that an execution reads, with or without an overlay.
pub trait StateSource<'a>: Database<Error = Fault> {
    /// Returns the underlying state, without the overlay.
    fn state(&mut self) -> &mut StateDb<'a>;

    /// Returns the original address of the precompile that runs at `address`.
    fn precompile_at(&self, address: Address) -> Address {
        address
    }
}

/// The EVM context over any `StateSource`.
pub type Context<'a> = MainnetContext<Box<dyn StateSource<'a> + 'a>>;

/// An EVM database over a state. It caches the values that it read before the block
/// changed them, and the address and slot hashes, which the trie update needs again.
pub struct StateDb<'a> {
    pub state: &'a State,
    pub store: &'a Store,
    pub parent: &'a Position,
    /// Bytecode that is not in the store yet.
    pub codes: Option<&'a HashMap<B256, Bytecode>>,
    accounts: Fast<Address, Known>,
    /// Prefetched storage slots.
    ahead: Vec<Ahead>,
    last_slot: Option<U256>,
    /// The accounts read so far that have storage but neither a nonce nor code.
    pub storage_only_accounts: Vec<Address>,
    /// The bits of `observed` for the code that has run on this state.
    pub observed: u8,
}

/// A cached account with its address hash. `slots` maps each slot that was read to its
/// hash and value.
struct Known {
    key: B256,
    account: Option<Account>,
    slots: Fast<U256, (B256, U256)>,
}

/// A prefetched storage slot with its hash and value.
struct Ahead {
    address: Address,
    slot: U256,
    hash: B256,
    word: U256,
}

/// The state changes of one block.
#[derive(Default)]
pub struct Changes {
    /// The new values, sorted by address hash.
    pub after: Vec<(B256, AccountChange)>,
    /// The old values, which undo the block.
    pub before: Vec<(B256, AccountChange)>,
    pub codes: Vec<(B256, Bytecode)>,
    /// The preimages of the hashes in `after`, if the store records preimages.
    pub names: Vec<(B256, Name)>,
}

impl Changes {
    /// Returns the number of changed accounts and slots.
    pub fn count(&self) -> usize {
        let slots: usize =
            self.after.iter().map(|(_, change)| change.slots.len()).sum();
        self.after.len() + slots
    }
}

/// The preimage of a trie key: an address or a slot number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    Account(Address),
    Slot(U256),
}

impl<'a> StateDb<'a> {
    pub fn new(state: &'a State, store: &'a Store, parent: &'a Position) -> Self {
        Self {
            state,
            store,
            parent,
            codes: None,
            accounts: Fast::default(),
            ahead: Vec::new(),
            last_slot: None,
            storage_only_accounts: Vec::new(),
            observed: 0,
        }
    }

    /// Returns the hash of an address.
    pub fn key(&mut self, address: Address) -> Result<B256, Fault> {
        Ok(self.load(address)?.key)
    }

    /// Returns a slot's hash and value. Contracts store structs in consecutive slots,
    /// so two consecutive reads trigger a prefetch of the following slots.
    fn read(&mut self, address: Address, slot: U256) -> Result<(B256, U256), Fault> {
        let last = self.last_slot.replace(slot);
        let remote = self.store.remote.as_ref();
        let is_row = last.is_some_and(|last| last.wrapping_add(U256::ONE) == slot);
        if is_row
            && remote.is_none()
            && self.state.has_trie()
            && takes_four()
            && self.read_ahead(address, slot).is_none()
        {
            self.read_row(address, slot)?;
        }
        if let Some(found) = self.read_ahead(address, slot) {
            return Ok((found.hash, found.word));
        }
        let hash = keccak::hash(&slot.to_be_bytes::<32>());
        let state = self.state;
        let Known { key, account: Some(account), .. } = &*self.load(address)? else {
            return Ok((hash, U256::ZERO));
        };
        let word = match remote {
            None => state.slot_in(key, account, &hash)?,
            Some(remote) => remote.slot(&address, &slot, Some(account), &hash)?,
        };
        Ok((hash, word))
    }

    fn read_ahead(&self, address: Address, slot: U256) -> Option<&Ahead> {
        self.ahead.iter().find(|ahead| ahead.slot == slot && ahead.address == address)
    }

    fn read_row(&mut self, address: Address, first: U256) -> Result<(), Fault> {
        let slots = [0, 1, 2, 3].map(|at| first.wrapping_add(U256::from(at)));
        let hashes = hash_all(&slots.map(|slot| slot.to_be_bytes::<32>()));
        let hashes = [0, 1, 2, 3].map(|at| hashes[at]);
        let account = self.load(address)?.account.as_ref();
        let storage = account.and_then(|account| account.storage.as_deref());
        let Some(words) =
            storage.map_or(Some([None; 4]), |root| get_row(root, &hashes))
        else {
            return Ok(());
        };
        self.ahead.clear();
        self.ahead.extend((0..4).map(|at| Ahead {
            address,
            slot: slots[at],
            hash: hashes[at],
            word: words[at].map_or(U256::ZERO, |word: Slot| word.word()),
        }));
        Ok(())
    }

    fn load(&mut self, address: Address) -> Result<&mut Known, Fault> {
        use std::collections::hash_map::Entry;
        match self.accounts.entry(address) {
            Entry::Occupied(found) => Ok(found.into_mut()),
            Entry::Vacant(place) => {
                let key = keccak::hash(address.as_slice());
                let mut account = self.state.account_at(&key)?;
                let mut is_storage_only =
                    account.as_ref().is_some_and(Account::is_storage_only);
                if let Some(remote) = &self.store.remote {
                    account = remote.account(&address, account)?;
                    is_storage_only = is_storage_only
                        && account.as_ref().map_or(Ok(false), has_words)?;
                }
                if is_storage_only {
                    self.storage_only_accounts.push(address);
                }
                Ok(place.insert(Known { key, account, slots: Fast::default() }))
            }
        }
    }

    /// Returns the differences between the state and the result of an EVM run.
    ///
    /// Slots are compared with their values before the block, because revm resets its
    /// own original values with every transaction.
    pub fn changes(&mut self, ended: EvmState) -> Result<Changes, Fault> {
        let mut changes = Changes::default();
        let keeps_names = self.store.keeps_names();
        for (address, account) in ended {
            if !account.is_touched() {
                continue;
            }
            let Known { key, account: old, slots: known } = self.load(address)?;
            let (key, old) = (*key, old.as_ref());
            let is_gone = account.is_selfdestructed_locally() || account.is_empty();
            let is_wiped =
                is_gone || account.is_created() || account.is_selfdestructed();
            let info = &account.info;
            let mut after = AccountChange { is_wiped, ..AccountChange::default() };
            let mut before = AccountChange { is_wiped: old.is_none(), ..after.clone() };
            before.info = old.map(|old| (old.nonce, old.balance, old.code_hash));
            if !is_gone {
                after.info = Some((info.nonce, info.balance, info.code_hash));
                let mut slots = Vec::with_capacity(account.storage.len());
                for (slot, word) in account.storage {
                    let (hash, was) = match known.get(&slot) {
                        Some((hash, was)) if !is_wiped => (*hash, *was),
                        _ => (keccak::hash(&slot.to_be_bytes::<32>()), U256::ZERO),
                    };
                    if word.present_value != was {
                        slots.push((hash, word.present_value, was));
                        if keeps_names {
                            changes.names.push((hash, Name::Slot(slot)));
                        }
                    }
                }
                slots.sort_unstable_by_key(|entry| entry.0);
                after.slots =
                    slots.iter().map(|(hash, now, _)| (*hash, *now)).collect();
                before.slots =
                    slots.iter().map(|(hash, _, was)| (*hash, *was)).collect();
            }
            if is_wiped
                && let Some(storage) = old.and_then(|old| old.storage.as_deref())
            {
                before.slots.clear();
                before.is_wiped = true;
                storage.for_each(&mut |hash, word| {
                    before.slots.push((*hash, word.word()));
                    Ok(())
                })?;
            }
            let is_same =
                after.info == before.info && after.slots.is_empty() && !is_wiped;
            if is_same || (is_gone && old.is_none()) {
                continue;
            }
            let was = old.map(|old| old.code_hash);
            if !is_gone && was != Some(info.code_hash) && !info.is_empty_code_hash() {
                let code = info.code.clone();
                let code = code.ok_or_else(|| Fault::new("new code is not at hand"))?;
                changes.codes.push((info.code_hash, code));
            }
            if keeps_names {
                changes.names.push((key, Name::Account(address)));
            }
            changes.after.push((key, after));
            changes.before.push((key, before));
        }
        sort(&mut changes.after);
        sort(&mut changes.before);
        Ok(changes)
    }
}

impl<'a> StateSource<'a> for StateDb<'a> {
    fn state(&mut self) -> &mut Self {
        self
    }
}

impl Database for StateDb<'_> {
    type Error = Fault;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Fault> {
        let account = &self.load(address)?.account;
        Ok(account.as_ref().map(|account| AccountInfo {
            balance: account.balance,
            nonce: account.nonce,
            code_hash: account.code_hash,
            account_id: None,
            code: None,
        }))
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, Fault> {
        let fresh = self.codes.and_then(|codes| codes.get(&hash)).cloned();
        fresh.map_or_else(|| self.store.code(&hash), Ok)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Fault> {
        let (hash, word) = self.read(address, slot)?;
        self.load(address)?.slots.insert(slot, (hash, word));
        Ok(word)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Fault> {
        let ahead = self.store.remote.as_ref().map_or(0, |remote| remote.number_ahead);
        let Some(number) = number.checked_sub(ahead) else {
            return Ok(B256::ZERO);
        };
        let back = self.parent.number.checked_sub(number);
        let found = back.and_then(|back| self.parent.ancestors.get(back as usize));
        Ok(match (found, &self.store.remote) {
            (Some(found), _) => *found,
            (None, Some(remote)) => remote.digest(number),
            (None, None) => B256::ZERO,
        })
    }
}
