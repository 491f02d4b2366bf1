//! Read-only views of a state, which any thread may use while the executor is running.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256};
use revm::bytecode::Bytecode;

use crate::database::StateDb;
use crate::error::{Fault, Trouble};
use crate::machine::{Env, Fork};
use crate::propose::{Built, Chain, Limits};
use crate::state::{Account, slot_of};
use crate::store::{Position, Store};
use crate::trie::proof::prove;
use crate::tx::Checker;
use crate::version::{Executed, Pending, Version};

/// A view of a committed state, or of private blocks built on top of one. It shares
/// nodes with the latest state and stays valid when the chain advances.
#[derive(Clone)]
pub struct View {
    pub checker: Arc<Checker>,
    store: Arc<Store>,
    pub version: Arc<Version>,
    /// Bytecode deployed by this view's uncommitted blocks.
    codes: Arc<HashMap<B256, Bytecode>>,
    pub chain_id: u64,
}

/// The result of `eth_getProof` for one account.
pub struct Proof {
    pub account: Account,
    pub account_proof: Vec<Vec<u8>>,
    /// Each slot with its value and its proof nodes, starting at the root.
    pub storage_proofs: Vec<(U256, U256, Vec<Vec<u8>>)>,
}

impl View {
    pub fn open(chain: &impl Chain, digest: &B256) -> Result<Self, Trouble> {
        Ok(Self::of(chain, chain.version(digest)?))
    }

    pub fn of(chain: &impl Chain, version: Arc<Version>) -> Self {
        Self {
            version,
            checker: chain.checker().clone(),
            store: chain.store().clone(),
            codes: Arc::default(),
            chain_id: chain.checker().chain_id(),
        }
    }

    /// Builds a block on this state like `Chain::build`, and also returns a view of the
    /// new state. The engine keeps neither.
    pub fn build(
        &self,
        parent_header: &[u8],
        env: Env,
        raws: &[&[u8]],
        limits: &Limits,
    ) -> Result<(Built, Self), Trouble> {
        let builder = Builder { view: self, made: Mutex::default() };
        let built = builder.build(parent_header, env, raws, limits)?;
        let made = builder.made.into_inner().unwrap_or_else(PoisonError::into_inner);
        let made = made.ok_or_else(|| Fault::new("a built block has no state"))?;
        let mut codes = HashMap::clone(&self.codes);
        codes.extend(made.changes.codes);
        Ok((built, Self { version: made.version, codes: codes.into(), ..self.clone() }))
    }

    /// Returns a view of the same state as that of block `number`. `ancestors` are the
    /// hashes of that block and of those before it, newest first.
    pub fn with_ancestors(&self, number: u64, ancestors: Vec<B256>) -> Self {
        let digest = ancestors.first().copied().unwrap_or_default();
        let version = Version {
            position: Position { number, digest, ancestors },
            state: self.version.state.clone(),
            extra_data: self.version.extra_data.clone(),
            validators: self.version.validators.clone(),
            change_count: 0,
            replaced: Mutex::default(),
        };
        Self { version: Arc::new(version), ..self.clone() }
    }

    /// Returns the fork rules for a call in the given block.
    pub fn fork(&self, env: &Env) -> Result<Fork, Fault> {
        self.checker.fork_at(&self.version.state, env.number)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns an EVM database over this state.
    pub fn database(&self) -> StateDb<'_> {
        self.database_at(&self.version.position)
    }

    /// Returns an EVM database whose BLOCKHASH sees the simulated blocks in `position`.
    pub fn database_at<'a>(&'a self, position: &'a Position) -> StateDb<'a> {
        let mut db = StateDb::new(&self.version.state, self.store(), position);
        db.codes = Some(&self.codes);
        db
    }

    /// Returns an account, or an empty one if it does not exist.
    pub fn account(&self, address: &Address) -> Result<Account, Fault> {
        let mut found = self.version.state.account(address)?;
        if let Some(remote) = &self.store.remote {
            found = remote.account(address, found)?;
        }
        Ok(found.unwrap_or_default())
    }

    pub fn code(&self, address: &Address) -> Result<Bytes, Fault> {
        let hash = self.account(address)?.code_hash;
        if hash == KECCAK256_EMPTY {
            return Ok(Bytes::new());
        }
        let code = self.codes.get(&hash).cloned();
        Ok(code.map_or_else(|| self.store.code(&hash), Ok)?.original_bytes())
    }

    pub fn slot(&self, address: &Address, slot: &U256) -> Result<U256, Fault> {
        let Some(remote) = &self.store.remote else {
            return self.version.state.slot(address, slot);
        };
        let own = self.version.state.account(address)?;
        remote.slot(address, slot, own.as_ref(), &keccak256(slot.to_be_bytes::<32>()))
    }

    /// Returns Merkle proofs for an account and the given slots.
    pub fn proof(&self, address: &Address, slots: &[U256]) -> Result<Proof, Fault> {
        let root = self.version.state.trie()?;
        let account = self.account(address)?;
        let account_proof = prove(root, &keccak256(address))?;
        let one = |slot: &U256| -> Result<(U256, U256, Vec<Vec<u8>>), Fault> {
            let key = keccak256(slot.to_be_bytes::<32>());
            let word = slot_of(&account, &key)?;
            Ok((*slot, word, prove(account.storage.as_deref(), &key)?))
        };
        let storage_proofs = slots.iter().map(one).collect::<Result<_, _>>()?;
        Ok(Proof { account, account_proof, storage_proofs })
    }
}

/// A `Chain` that builds one block on a view without adding it to an engine.
struct Builder<'a> {
    view: &'a View,
    made: Mutex<Option<Pending>>,
}

impl Chain for Builder<'_> {
    fn store(&self) -> &Arc<Store> {
        &self.view.store
    }

    fn checker(&self) -> &Arc<Checker> {
        &self.view.checker
    }

    fn version(&self, _: &B256) -> Result<Arc<Version>, Trouble> {
        Ok(self.view.version.clone())
    }

    fn pending(&self, _: &B256) -> Option<Arc<Executed>> {
        None
    }

    fn keep(&self, pending: Pending) {
        *self.made.lock().unwrap_or_else(PoisonError::into_inner) = Some(pending);
    }
}
