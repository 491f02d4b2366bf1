//! Exports a state in chunks, and builds a new store from such chunks.
//!
//! `node/execution/chunks.py` describes the format, which both executors share.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use alloy_primitives::{B256, Bytes, KECCAK256_EMPTY, keccak256};

use crate::error::{Fault, Trouble};
use crate::history;
use crate::state::{AccountChange, State};
use crate::store::{Checkpoint, Past, Position, Store};
use crate::trie::Source;

/// Memory limit for pages during an import. The file cache gets the same amount.
const IMPORT_BYTES: usize = 64 << 20;
/// Code counts towards the size of a chunk as one leaf per this many bytes.
const CODE_BYTES_PER_LEAF: usize = 64;

/// The hashed address and hashed slot at which a chunk starts.
pub type Cursor = (B256, B256);

pub struct Chunk {
    pub accounts: Vec<u8>,
    pub codes: Vec<Bytes>,
    /// The start of the next chunk, or `None` after the last chunk.
    pub next: Option<Cursor>,
}

/// Exports about `leaves` accounts and slots in hash order, starting at a cursor.
pub fn export(
    state: &State,
    store: &Store,
    start: Cursor,
    leaves: usize,
) -> Result<Chunk, Fault> {
    let (mut changes, mut codes, mut next) = (Vec::new(), Vec::new(), None);
    let (mut room, mut hashes) = (leaves.max(2), BTreeSet::from([KECCAK256_EMPTY]));
    if let Some(root) = state.trie()? {
        root.visit_from(&start.0, 0, &mut |key, account| {
            if room == 0 {
                next = Some((*key, B256::ZERO));
                return Ok(false);
            }
            room -= 1;
            let mut slots = Vec::new();
            if let Some(storage) = account.storage.as_deref() {
                let first = if *key == start.0 { start.1 } else { B256::ZERO };
                storage.visit_from(&first, 0, &mut |slot, word| {
                    if room == 0 {
                        next = Some((*key, *slot));
                        return Ok(false);
                    }
                    room -= 1;
                    slots.push((*slot, word.word()));
                    Ok(true)
                })?;
            }
            if hashes.insert(account.code_hash) {
                let code = store.code(&account.code_hash)?.original_bytes();
                room = room.saturating_sub(code.len() / CODE_BYTES_PER_LEAF);
                codes.push(code);
            }
            let info = Some((account.nonce, account.balance, account.code_hash));
            changes.push((*key, AccountChange { info, is_wiped: false, slots }));
            Ok(next.is_none())
        })?;
    }
    Ok(Chunk { accounts: history::encode(&changes), codes, next })
}

/// Writes untrusted chunks into an empty folder, which is usable only after `finish`.
pub struct Importer {
    store: Arc<Store>,
    genesis: B256,
    state: State,
    /// Stands in for the block number, by which a checkpoint recognizes changed leaves.
    step: u64,
}

impl Importer {
    pub fn open(folder: &Path, genesis: B256) -> Result<Self, Trouble> {
        let store = Arc::new(Store::open(Some(folder), IMPORT_BYTES)?);
        store.lose_patience();
        let state = State::empty(store.clone(), false);
        Ok(Self { store, genesis, state, step: 1 })
    }

    /// Adds a chunk; a malformed one is `Trouble::Invalid`.
    pub fn add(&mut self, accounts: &[u8], codes: &[&[u8]]) -> Result<(), Trouble> {
        let malformed = || Trouble::Invalid("a chunk of the state is malformed".into());
        let changes = history::decode(accounts).map_err(|_| malformed())?;
        let hashed = |code: &&[u8]| (keccak256(code), Bytes::copy_from_slice(code));
        let codes: Vec<_> = codes.iter().map(hashed).collect();
        let mut hashes = BTreeSet::from([KECCAK256_EMPTY]);
        hashes.extend(codes.iter().map(|code| code.0));
        let is_valid = |(_, change): &(B256, AccountChange)| {
            change.info.is_some_and(|info| hashes.contains(&info.2))
                && !change.is_wiped
                && change.slots.is_sorted_by(|a, b| a.0 < b.0)
        };
        if !changes.is_sorted_by(|a, b| a.0 < b.0) || !changes.iter().all(is_valid) {
            return Err(malformed());
        }
        self.step += 1;
        let (new, _) = self.state.apply_block(self.step, &changes)?;
        let position =
            Position { number: self.step, digest: B256::ZERO, ancestors: Vec::new() };
        self.save(new, position, codes, Vec::new())?;
        self.store.meter().clock.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        Ok(self.state.give_up_pages(IMPORT_BYTES)?)
    }

    /// Saves the imported state as that of a block, and returns its root for
    /// verification.
    pub fn finish(&mut self, position: Position) -> Result<B256, Fault> {
        self.store.save_ancestors(&position)?;
        let (number, digest) = (position.number, position.digest);
        let blocks = vec![Past { number, digest, undo: Arc::default() }];
        self.save(self.state.clone(), position, Vec::new(), blocks)?;
        Ok(self.state.root())
    }

    pub fn close(&self) {
        self.store.close();
    }

    fn save(
        &mut self,
        new: State,
        position: Position,
        codes: Vec<(B256, Bytes)>,
        blocks: Vec<Past>,
    ) -> Result<(), Fault> {
        let old = std::mem::replace(&mut self.state, new.clone());
        let checkpoint =
            Checkpoint { old, new, position, codes, blocks, keep_from: None };
        self.store.save(&checkpoint, self.genesis)
    }
}
