//! Reads of one committed state; safe from any thread beside the executor's other work.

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

/// A committed state, or one after blocks that were built on it and belong to nobody else.
/// It shares what it reads with the newest one, and stays valid when that moves on.
#[derive(Clone)]
pub struct View {
    pub checker: Arc<Checker>,
    store: Arc<Store>,
    pub version: Arc<Version>,
    /// Code that came with blocks that are not committed.
    codes: Arc<HashMap<B256, Bytecode>>,
    pub chain_id: u64,
}

/// `eth_getProof` of one account.
pub struct Proof {
    pub account: Account,
    pub account_proof: Vec<Vec<u8>>,
    /// Slot, value, nodes from the root downwards.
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

    /// Builds a block after this state, as `Chain::build` does, and gives the state after
    /// it. No engine keeps either.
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

    /// The rules of a call in this block.
    pub fn fork(&self, env: &Env) -> Result<Fork, Fault> {
        self.checker.fork_at(&self.version.state, env.number)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The state as the EVM reads it.
    pub fn database(&self) -> StateDb<'_> {
        self.database_at(&self.version.position)
    }

    /// The same below simulated blocks, whose hashes BLOCKHASH tells.
    pub fn database_at<'a>(&'a self, position: &'a Position) -> StateDb<'a> {
        let mut db = StateDb::new(&self.version.state, self.store(), position);
        db.codes = Some(&self.codes);
        db
    }

    /// An account; one that is not there is empty.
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

    /// Proofs of an account and of some of its slots.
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

/// Builds on a view; what is built is the caller's alone.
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
