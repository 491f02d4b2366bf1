//! The state of one block: accounts, each with its storage, as one persistent trie.

use std::sync::{Arc, Mutex, PoisonError};

use alloy_primitives::{Address, B256, KECCAK256_EMPTY, U256, keccak256};
use alloy_rlp::Encodable;

use crate::error::Fault;
use crate::trie::{
    self, Change, ErasedPage, Link, Node, Replaced, Sink, Source, Space, Value, disk,
    take,
};

/// A marker key in a forked account's storage, meaning that absent slots are zero and
/// must not be read from upstream. No real slot has this hash.
pub const OWN_STORAGE: B256 = B256::ZERO;

/// A storage value, kept as bytes for tighter packing. Only a fork's state stores
/// zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slot(B256);

impl Slot {
    pub fn new(word: U256) -> Self {
        Self(word.into())
    }

    pub fn word(&self) -> U256 {
        self.0.into()
    }
}

impl Value for Slot {
    const LEAF_BYTES: usize = 136;
    const HAS_TRIE: bool = false;

    fn write_rlp(&self, out: &mut Vec<u8>) {
        self.word().encode(out);
    }

    fn write_disk(&self, out: &mut Vec<u8>) {
        write_word(&self.word(), out);
    }

    fn read_disk(
        _: &B256,
        from: &mut &[u8],
        _: &Arc<dyn Source>,
    ) -> Result<Self, Fault> {
        read_word(from).map(Self::new)
    }
}

/// An account's fields and the root node of its storage trie.
#[derive(Clone)]
pub struct Account {
    pub nonce: u64,
    pub balance: U256,
    pub code_hash: B256,
    pub storage: Option<triomphe::Arc<Link<Slot>>>,
}

impl Default for Account {
    fn default() -> Self {
        Self {
            nonce: 0,
            balance: U256::ZERO,
            code_hash: KECCAK256_EMPTY,
            storage: None,
        }
    }
}

impl PartialEq for Account {
    fn eq(&self, other: &Self) -> bool {
        self.nonce == other.nonce
            && self.balance == other.balance
            && self.code_hash == other.code_hash
            && self.storage_root() == other.storage_root()
    }
}

impl Account {
    pub fn storage_root(&self) -> B256 {
        trie::root_hash(self.storage.as_deref())
    }

    /// Returns whether the account is empty as defined by EIP-161.
    pub fn is_empty(&self) -> bool {
        self.nonce == 0 && self.balance.is_zero() && self.code_hash == KECCAK256_EMPTY
    }

    /// Returns whether the account has storage but neither a nonce nor code (EIP-7610).
    pub fn is_storage_only(&self) -> bool {
        self.nonce == 0 && self.code_hash == KECCAK256_EMPTY && self.storage.is_some()
    }
}

impl Value for Account {
    const LEAF_BYTES: usize = 196;
    const HAS_TRIE: bool = true;

    fn write_rlp(&self, out: &mut Vec<u8>) {
        let (root, code) = (self.storage_root(), self.code_hash);
        let payload_length = self.nonce.length() + self.balance.length() + 66;
        alloy_rlp::Header { list: true, payload_length }.encode(out);
        self.nonce.encode(out);
        self.balance.encode(out);
        root.encode(out);
        code.encode(out);
    }

    fn write_disk(&self, out: &mut Vec<u8>) {
        write_word(&U256::from(self.nonce), out);
        write_word(&self.balance, out);
        let has_code = self.code_hash != KECCAK256_EMPTY;
        out.push(u8::from(has_code) | u8::from(self.storage.is_some()) << 1);
        if has_code {
            out.extend_from_slice(self.code_hash.as_slice());
        }
        if let Some(storage) = &self.storage {
            disk::write_link(storage, out);
        }
    }

    fn read_disk(
        key: &B256,
        from: &mut &[u8],
        source: &Arc<dyn Source>,
    ) -> Result<Self, Fault> {
        let nonce = u64::try_from(read_word(from)?)
            .map_err(|_| Fault::corrupt("a nonce is above 64 bits"))?;
        let balance = read_word(from)?;
        let parts = take(from, 1)?[0];
        let mut account = Self { nonce, balance, ..Self::default() };
        if parts & 1 != 0 {
            account.code_hash = B256::from_slice(take(from, 32)?);
        }
        if parts & 2 != 0 {
            let space = Space::new(source.clone(), Some(*key));
            account.storage =
                Some(triomphe::Arc::new(disk::read_link(&space, &[], from)?));
        }
        Ok(account)
    }

    fn pages_below(&self, pages: &mut Vec<Arc<dyn ErasedPage>>) -> Result<bool, Fault> {
        match &self.storage {
            None => Ok(true),
            Some(storage) => {
                trie::evict::collect(storage, pages)?;
                Ok(!matches!(storage.node, Node::Branch(_)))
            }
        }
    }

    fn write_below(
        old: Option<&Self>,
        new: Option<&Self>,
        space: &Space,
        sink: &mut dyn Sink,
    ) -> Result<(), Fault> {
        let old = old.and_then(|account| account.storage.as_deref());
        let new = new.and_then(|account| account.storage.as_deref());
        disk::write_changes(space, old, new, sink)
    }
}

/// Appends a word as a length byte followed by its bytes without leading zeros.
pub fn write_word(word: &U256, out: &mut Vec<u8>) {
    let size = word.byte_len();
    out.push(size as u8);
    out.extend_from_slice(&word.to_be_bytes::<32>()[32 - size..]);
}

/// Reads a word written by `write_word`.
pub fn read_word(from: &mut &[u8]) -> Result<U256, Fault> {
    let size = take(from, 1)?[0] as usize;
    if size > 32 {
        return Err(Fault::corrupt("a word is longer than 32 bytes"));
    }
    Ok(U256::from_be_slice(take(from, size)?))
}

/// A block's change to one account. Slots are keyed by hash, and zero deletes a slot.
#[derive(Clone, Debug, Default)]
pub struct AccountChange {
    /// Nonce, balance, code hash after the block; `None` removes the account.
    pub info: Option<AccountInfo>,
    /// Whether the old storage was cleared because the account was deleted or
    /// recreated.
    pub is_wiped: bool,
    pub slots: Vec<(B256, U256)>,
}

/// Sorts changes by hash. All callers share this function so that the compiler does not
/// generate separate sorting code for each call site.
pub fn sort<T>(changes: &mut [(B256, T)]) {
    changes.sort_unstable_by_key(|change| change.0);
}

/// Nonce, balance and code hash.
pub type AccountInfo = (u64, U256, B256);

/// The values in which an older state differs from a newer one. `None` means unchanged.
pub trait Earlier: Send + Sync {
    /// Returns an account's old fields; the inner option is `None` if it did not exist.
    fn account(&self, key: &B256) -> Result<Option<Option<AccountInfo>>, Fault>;
    /// Returns an account's old storage root; the inner option is `None` if it was not
    /// recorded.
    fn storage_root(&self, key: &B256) -> Result<Option<Option<B256>>, Fault>;
    fn slot(&self, owner: &B256, key: &B256) -> Result<Option<U256>, Fault>;
}

/// An immutable version of the state, which is cheap to clone.
#[derive(Clone)]
pub struct State {
    pub accounts: Option<Link<Account>>,
    space: Space,
    /// If set, this is an older state, which has values but no trie of its own.
    earlier: Option<Arc<dyn Earlier>>,
}

impl State {
    /// Returns a state without accounts.
    pub fn empty(source: Arc<dyn Source>, parallel: bool) -> Self {
        let space = Space { parallel, ..Space::new(source, None) };
        Self { accounts: None, space, earlier: None }
    }

    /// Returns an empty state for a fork. Absent values are read from upstream
    /// (`crate::remote`), so zeros and deleted accounts are stored explicitly.
    pub fn over_another(source: Arc<dyn Source>) -> Self {
        let space = Space { is_over_another: true, ..Space::new(source, None) };
        Self { accounts: None, space, earlier: None }
    }

    /// Returns the state whose account trie has the given root node.
    pub fn with_accounts(&self, accounts: Option<Link<Account>>) -> Self {
        Self { accounts, space: self.space.clone(), earlier: None }
    }

    /// Returns an older state that reads unchanged values from this one.
    pub fn as_of(&self, earlier: Arc<dyn Earlier>) -> Self {
        Self { earlier: Some(earlier), ..self.clone() }
    }

    /// Returns a copy of this state whose updates do not use the thread pool.
    pub fn single_threaded(&self) -> Self {
        Self { space: Space { parallel: false, ..self.space.clone() }, ..self.clone() }
    }

    /// Returns false for a state from `as_of`, which has no root and no proofs.
    pub fn has_trie(&self) -> bool {
        self.earlier.is_none()
    }

    /// Returns the root node of the account trie, or a fault for a state from `as_of`.
    pub fn trie(&self) -> Result<Option<&Link<Account>>, Fault> {
        match self.has_trie() {
            true => Ok(self.accounts.as_ref()),
            false => Err(Fault::new("an archived state has no trie")),
        }
    }

    pub fn space(&self) -> &Space {
        &self.space
    }

    /// Returns the state root, or zero for a fork, since most of a fork's state is
    /// unknown.
    pub fn root(&self) -> B256 {
        match self.space.is_over_another {
            true => B256::ZERO,
            false => trie::root_hash(self.accounts.as_ref()),
        }
    }

    pub fn account(&self, address: &Address) -> Result<Option<Account>, Fault> {
        self.account_at(&keccak256(address))
    }

    /// Looks up an account by the hash of its address.
    pub fn account_at(&self, key: &B256) -> Result<Option<Account>, Fault> {
        let newer = self.account_in_trie(key)?;
        let Some(earlier) = &self.earlier else {
            return Ok(newer);
        };
        let Some(info) = earlier.account(key)? else {
            return Ok(newer);
        };
        // Only EIP-7610 looks at this storage; slots are read by `slot_in`.
        let storage = newer.filter(Account::is_storage_only).and_then(|it| it.storage);
        Ok(info.map(|(nonce, balance, code_hash)| Account {
            nonce,
            balance,
            code_hash,
            storage,
        }))
    }

    /// Returns an account's storage root, or `None` if only a rewind can compute it.
    pub fn storage_root(&self, address: &Address) -> Result<Option<B256>, Fault> {
        let key = keccak256(address);
        if let Some(earlier) = &self.earlier
            && let Some(root) = earlier.storage_root(&key)?
        {
            return Ok(root);
        }
        Ok(Some(self.account_in_trie(&key)?.unwrap_or_default().storage_root()))
    }

    fn account_in_trie(&self, key: &B256) -> Result<Option<Account>, Fault> {
        self.accounts.as_ref().map_or(Ok(None), |root| root.get(key))
    }

    /// Reads a storage slot; `owner` and `key` are the hashes of the address and the
    /// slot.
    pub fn slot_in(
        &self,
        owner: &B256,
        account: &Account,
        key: &B256,
    ) -> Result<U256, Fault> {
        let Some(earlier) = &self.earlier else {
            return slot_of(account, key);
        };
        if let Some(word) = earlier.slot(owner, key)? {
            return Ok(word);
        }
        self.account_in_trie(owner)?
            .map_or(Ok(U256::ZERO), |newer| slot_of(&newer, key))
    }

    pub fn slot(&self, address: &Address, slot: &U256) -> Result<U256, Fault> {
        let owner = keccak256(address);
        let Some(account) = self.account_at(&owner)? else {
            return Ok(U256::ZERO);
        };
        self.slot_in(&owner, &account, &keccak256(slot.to_be_bytes::<32>()))
    }

    /// Returns the state after the changes, which must be sorted by address hash.
    pub fn apply(&self, changes: &[(B256, AccountChange)]) -> Result<Self, Fault> {
        self.apply_in(&self.space, changes)
    }

    /// Applies the changes of block `number` to produce a state that can be saved. Also
    /// returns the pages that the new state replaced.
    pub fn apply_block(
        &self,
        number: u64,
        changes: &[(B256, AccountChange)],
    ) -> Result<(Self, Replaced), Fault> {
        let replaced = Arc::new(Mutex::new(Replaced::new()));
        let space = Space {
            height: height_of(number)?,
            replaced: Some(replaced.clone()),
            ..self.space.clone()
        };
        let state = self.apply_in(&space, changes)?;
        let replaced = std::mem::take(
            &mut *replaced.lock().unwrap_or_else(PoisonError::into_inner),
        );
        Ok((state, replaced))
    }

    fn apply_in(
        &self,
        space: &Space,
        changes: &[(B256, AccountChange)],
    ) -> Result<Self, Fault> {
        let made: Result<Vec<Change<Account>>, Fault> = changes
            .iter()
            .map(|(key, change)| Ok((*key, self.changed_account(space, key, change)?)))
            .collect();
        let accounts = trie::update(space, self.trie()?, &made?)?;
        Ok(self.with_accounts(accounts))
    }

    /// Evicts saved pages, least recently used first, until pages take at most
    /// `target_bytes`. This may only be called on the latest state.
    pub fn give_up_pages(&self, target_bytes: usize) -> Result<(), Fault> {
        let Some(root) = &self.accounts else {
            return Ok(());
        };
        let mut pages = Vec::new();
        trie::evict::collect(root, &mut pages)?;
        trie::evict::give_up(pages, self.space.source.meter(), target_bytes);
        Ok(())
    }

    fn changed_account(
        &self,
        space: &Space,
        key: &B256,
        change: &AccountChange,
    ) -> Result<Option<Account>, Fault> {
        let mut storage = self.account_at(key)?.and_then(|account| account.storage);
        if change.is_wiped || change.info.is_none() {
            storage.take().map_or(Ok(()), |gone| gone.pin())?;
        }
        let keeps_nothings = space.is_over_another;
        let nothing = keeps_nothings.then_some((0, U256::ZERO, KECCAK256_EMPTY));
        let Some((nonce, balance, code_hash)) = change.info.or(nothing) else {
            return Ok(None);
        };
        let space = Space { owner: Some(*key), ..space.clone() };
        let mut slots: Vec<Change<Slot>> = Vec::with_capacity(change.slots.len());
        if keeps_nothings && (change.is_wiped || change.info.is_none()) {
            slots.push((OWN_STORAGE, Some(Slot::new(U256::ONE))));
        }
        slots.extend(change.slots.iter().map(|(slot, word)| {
            let is_held = keeps_nothings || !word.is_zero();
            (*slot, is_held.then_some(Slot::new(*word)))
        }));
        let storage = if slots.is_empty() {
            storage
        } else {
            trie::update(&space, storage.as_deref(), &slots)?.map(triomphe::Arc::new)
        };
        Ok(Some(Account { nonce, balance, code_hash, storage }))
    }
}

/// Converts a block number to the 32-bit height that trie leaves store.
pub fn height_of(number: u64) -> Result<u32, Fault> {
    u32::try_from(number).map_err(|_| Fault::new("the chain has too many blocks"))
}

/// Reads an account's storage slot by the slot's hash.
pub fn slot_of(account: &Account, key: &B256) -> Result<U256, Fault> {
    let found = account.storage.as_deref().map_or(Ok(None), |root| root.get(key))?;
    Ok(found.map_or(U256::ZERO, |slot| slot.word()))
}
