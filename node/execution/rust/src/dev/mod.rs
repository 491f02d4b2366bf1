//! The in-memory execution engine of a dev chain.
//!
//! It builds and executes blocks like a node's engine (`propose::Chain`). It can also
//! edit accounts, roll back to any earlier state, change its chain id and accept
//! impersonated transactions. `node/execution/dev.py` defines the interface.

mod layers;
mod mark;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256};
use serde_json::Value;

use crate::database::{Changes, Name, StateDb};
use crate::error::{Fault, Trouble};
use crate::genesis::first_state;
use crate::header::Header;
use crate::overlay::{Overlay, Overrides};
use crate::propose::Chain;
use crate::remote::{Remote, has_words};
use crate::state::{Account, OWN_STORAGE, State};
use crate::store::{Position, Store, decode_code};
use crate::tx::Checker;
use crate::version::{
    Executed, Pending, Version, extra_data, keep_latest, read_validators,
    validators_after,
};
use layers::Layers;

/// The executor of a dev chain. Callers must serialize the calls that change it.
pub struct DevEngine {
    store: Arc<Store>,
    checker: Arc<Checker>,
    /// The hash of the given first header and the hash of the first block. They differ
    /// on a fork, where the header represents an upstream block.
    first: (B256, B256),
    inner: Mutex<Inner>,
}

struct Inner {
    layers: Layers,
    pending: Vec<Pending>,
}

/// An account in a state dump, with its slots in ascending order.
pub struct Dumped {
    pub address: Address,
    pub nonce: u64,
    pub balance: U256,
    pub code: Bytes,
    pub slots: Vec<(U256, U256)>,
}

impl DevEngine {
    /// Creates an engine from the genesis and its RLP-encoded header.
    ///
    /// A fork starts at the upstream block with hash `forked`. The header then
    /// represents that block, whose real header may have other fields, and the genesis
    /// allocates nothing. Contracts see a block's height plus `number_ahead` as its
    /// number.
    pub fn new(
        genesis: &Value,
        header: &[u8],
        forked: Option<B256>,
        number_ahead: u64,
    ) -> Result<Self, Trouble> {
        let header = Header::decode(header).map_err(Trouble::Usage)?;
        let chain_id = genesis["config"]["chainId"].as_u64();
        let chain_id =
            chain_id.ok_or_else(|| Trouble::Usage("genesis: no chain id".into()))?;
        let store = Arc::new(match forked {
            None => Store::of_code(),
            Some(_) => Store::of_fork(number_ahead),
        });
        let empty = match forked {
            None => State::empty(store.clone(), false),
            Some(_) => State::over_another(store.clone()),
        };
        let first = first_state(&genesis["alloc"], &empty)?;
        if first.state.root() != header.inner.state_root {
            let message = "the genesis state does not have its header's root";
            return Err(Trouble::Usage(message.into()));
        }
        let mut changes =
            Changes { names: names_of(&genesis["alloc"]), ..Changes::default() };
        for (hash, code) in first.codes {
            changes.codes.push((hash, decode_code(code)));
        }
        let validators = read_validators(&first.state)?;
        let digest = forked.unwrap_or(header.digest);
        let (number, ancestors) = (header.inner.number, vec![digest]);
        let version = Version {
            extra_data: extra_data(validators.as_deref(), &header.inner.extra_data),
            validators,
            position: Position { number, digest, ancestors },
            state: first.state,
            change_count: 0,
            replaced: Mutex::default(),
        };
        let layers = Layers::new(store.clone(), version, changes);
        let checker = Checker::with_unsigned(chain_id, mark::check_marked);
        Ok(Self {
            store,
            checker: Arc::new(checker.of_genesis(genesis)?),
            first: (header.digest, digest),
            inner: Mutex::new(Inner { layers, pending: Vec::new() }),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the latest committed block and its state, including edits.
    pub fn head(&self) -> Result<Arc<Version>, Fault> {
        self.lock().layers.head()
    }

    /// Makes an executed block the head. Committing a committed block does nothing.
    pub fn commit(&self, digest: &B256) -> Result<(), Trouble> {
        let mut inner = self.lock();
        let found =
            inner.pending.iter().position(|kept| kept.executed.digest == *digest);
        let Some(at) = found else {
            return match inner.layers.contains(digest) {
                true => Ok(()),
                false => Err(Trouble::Unknown(*digest)),
            };
        };
        if inner.pending[at].parent != inner.layers.head()?.position.digest {
            let number = inner.pending[at].version.position.number;
            let message = format!("block {number} does not follow the committed head");
            return Err(Fault::new(message).into());
        }
        let Pending { version, changes, hashes, .. } = inner.pending.swap_remove(at);
        inner.pending.clear();
        // A dev chain never saves or evicts pages, so the list of replaced pages is not
        // needed.
        let replaced =
            version.replaced.lock().map(|mut pages| std::mem::take(&mut *pages));
        drop(replaced);
        inner.layers.push(version, changes);
        self.checker.forget(&hashes);
        Ok(())
    }

    /// Discards an executed block. An unknown hash is ignored.
    pub fn discard(&self, digest: &B256) {
        self.lock().pending.retain(|kept| kept.executed.digest != *digest);
    }

    /// Applies account overrides to the latest state and discards all pending blocks.
    pub fn edit(&self, edits: &Overrides) -> Result<(), Fault> {
        let mut inner = self.lock();
        let head = inner.layers.head()?;
        let mut overlay = Overlay::default();
        overlay
            .edit(&mut StateDb::new(&head.state, &self.store, &head.position), edits)?;
        let (state, changes) =
            overlay.applied(&head.state, self.store.remote.as_ref())?;
        let version = Version {
            position: head.position.clone(),
            validators: validators_after(&head, &state)?,
            extra_data: head.extra_data.clone(),
            state,
            change_count: changes.count(),
            replaced: Mutex::default(),
        };
        inner.pending.clear();
        inner.layers.push(Arc::new(version), changes);
        Ok(())
    }

    /// Advances to block `number` without executing the empty blocks up to it. `digests`
    /// are the hashes of the last of them, oldest first, which BLOCKHASH can still see.
    pub fn skip_to(&self, number: u64, digests: &[B256]) -> Result<(), Fault> {
        let mut inner = self.lock();
        let head = inner.layers.head()?;
        let below = number.checked_sub(digests.len() as u64);
        let Some(below) = below.filter(|below| *below >= head.position.number) else {
            return Err(Fault::new(format!("cannot skip to block {number}")));
        };
        inner.pending.clear();
        let mut position = Position { number: below, ..head.position.clone() };
        for digest in digests {
            position = position.followed_by(*digest);
            let version = Version {
                position: position.clone(),
                validators: head.validators.clone(),
                extra_data: head.extra_data.clone(),
                state: head.state.clone(),
                change_count: 0,
                replaced: Mutex::default(),
            };
            inner.layers.push(Arc::new(version), Changes::default());
        }
        Ok(())
    }

    /// Returns a snapshot id for the latest state, which `rewind` accepts.
    pub fn mark(&self) -> usize {
        self.lock().layers.len()
    }

    /// Rolls back to a snapshot id and invalidates all later ids.
    pub fn rewind(&self, mark: usize) -> Result<(), Fault> {
        let mut inner = self.lock();
        inner.pending.clear();
        inner.layers.cut(mark)?;
        // Setting the chain id clears the transaction cache, so a reset leaves nothing
        // behind.
        self.checker.set_chain_id(self.checker.chain_id());
        Ok(())
    }

    /// Sets the chain id that transactions must use and that CHAINID returns.
    pub fn set_chain_id(&self, chain_id: u64) {
        self.checker.set_chain_id(chain_id);
    }

    /// Returns the cached upstream data if this chain is a fork.
    pub fn remote(&self) -> Option<&Remote> {
        self.store.remote.as_ref()
    }

    /// Returns the number of layers, hash preimages and bytecodes. A rollback frees all
    /// three.
    pub fn held(&self) -> (usize, usize, usize) {
        let layers = &self.lock().layers;
        (layers.len(), layers.name_count(), self.store.fresh_code_count())
    }

    /// Returns every account in the latest state, sorted by address.
    pub fn dump(&self) -> Result<Vec<Dumped>, Fault> {
        let inner = self.lock();
        let head = inner.layers.head()?;
        let mut found = Vec::new();
        if let Some(root) = &head.state.accounts {
            root.for_each(&mut |key, account| {
                let is_gone = account.is_empty() && !has_words(account)?;
                if !is_gone || self.store.remote.is_none() {
                    found.push(self.dumped(&inner.layers, key, account)?);
                }
                Ok(())
            })?;
        }
        found.sort_unstable_by_key(|account: &Dumped| account.address);
        Ok(found)
    }

    fn dumped(
        &self,
        layers: &Layers,
        key: &B256,
        account: &Account,
    ) -> Result<Dumped, Fault> {
        let Name::Account(address) = layers.name(key)? else {
            return Err(Fault::new("the hash of an account is that of a slot"));
        };
        let code = match account.code_hash {
            KECCAK256_EMPTY => Bytes::new(),
            hash => self.store.code(&hash)?.original_bytes(),
        };
        let mut slots = Vec::new();
        if let Some(storage) = account.storage.as_deref() {
            storage.for_each(&mut |hash, word| {
                if *hash == OWN_STORAGE {
                    return Ok(());
                }
                match layers.name(hash)? {
                    Name::Slot(_) if word.word().is_zero() => {}
                    Name::Slot(slot) => slots.push((slot, word.word())),
                    Name::Account(_) => {
                        return Err(Fault::new("the hash of a slot is an account's"));
                    }
                }
                Ok(())
            })?;
        }
        slots.sort_unstable();
        let (nonce, balance) = (account.nonce, account.balance);
        Ok(Dumped { address, nonce, balance, code, slots })
    }
}

impl Chain for DevEngine {
    fn store(&self) -> &Arc<Store> {
        &self.store
    }

    fn checker(&self) -> &Arc<Checker> {
        &self.checker
    }

    fn version(&self, digest: &B256) -> Result<Arc<Version>, Trouble> {
        let digest = if *digest == self.first.0 { &self.first.1 } else { digest };
        self.lock().layers.version(digest)
    }

    fn pending(&self, digest: &B256) -> Option<Arc<Executed>> {
        let inner = self.lock();
        let found = inner.pending.iter().find(|kept| kept.executed.digest == *digest);
        found.map(|kept| kept.executed.clone())
    }

    fn keep(&self, pending: Pending) {
        let mut inner = self.lock();
        // A dev chain always has a state, so the fallback is never used.
        let head = inner.layers.head().map_or(0, |head| head.position.number);
        keep_latest(&mut inner.pending, pending, head);
    }
}

/// Returns the hash preimages of the genesis state. `first_state` has validated
/// `alloc`.
fn names_of(alloc: &Value) -> Vec<(B256, Name)> {
    let mut names = Vec::new();
    for (address, account) in alloc.as_object().into_iter().flatten() {
        if let Ok(address) = address.parse::<Address>() {
            names.push((keccak256(address), Name::Account(address)));
        }
        let storage = account.get("storage").and_then(Value::as_object);
        for slot in
            storage.into_iter().flatten().filter_map(|(slot, _)| slot.parse().ok())
        {
            let slot: U256 = slot;
            names.push((keccak256(slot.to_be_bytes::<32>()), Name::Slot(slot)));
        }
    }
    names
}
