//! The states of a dev chain, with one layer per block and per edit.
//!
//! A rollback removes layers. The newest layers keep their full state, so rolling back
//! to them is free; an older state is rebuilt from the undo records above it. Each
//! layer records the bytecode and hash preimages that it added, which are removed with
//! it.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use alloy_primitives::{B256, Bytes};

use crate::database::{Changes, Name};
use crate::error::{Fault, Trouble};
use crate::history::{self, Rewind};
use crate::store::{ANCESTORS, Position, Store};
use crate::version::{Version, read_validators};

/// Maximum number of layers that keep their full state.
const WHOLE_LAYERS: usize = 1_024;
/// Maximum number of changed accounts and slots (about 2.5 kB each) in the full layers.
const WHOLE_CHANGES: usize = 40_000;
/// Maximum number of rebuilt states that are cached.
const REMEMBERED: usize = 4;

struct Layer {
    number: u64,
    digest: B256,
    extra_data: Bytes,
    /// The undo record of this layer, encoded by `history::encode`.
    undo: Vec<u8>,
    change_count: usize,
    whole: Option<Arc<Version>>,
    codes: Vec<B256>,
    names: Vec<B256>,
}

/// All states of a dev chain, oldest first.
pub struct Layers {
    store: Arc<Store>,
    all: Vec<Layer>,
    /// The newest layer of each block.
    newest: HashMap<B256, usize>,
    first_whole: usize,
    /// The number of changes in all full layers except the oldest.
    whole_changes: usize,
    remembered: VecDeque<(usize, Arc<Version>)>,
    names: HashMap<B256, Name>,
    /// Whether the storage of an upstream account was wiped on this fork. Its old
    /// contents are unknown, so the wipe cannot be undone from an undo record.
    is_irreversible: bool,
}

impl Layers {
    pub fn new(store: Arc<Store>, first: Version, changes: Changes) -> Self {
        let mut layers = Self {
            store,
            all: Vec::new(),
            newest: HashMap::new(),
            first_whole: 0,
            whole_changes: 0,
            remembered: VecDeque::new(),
            names: HashMap::new(),
            is_irreversible: false,
        };
        layers.push(Arc::new(first), changes);
        layers
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn name_count(&self) -> usize {
        self.names.len()
    }

    /// Returns the state of the top layer, which always keeps its full state.
    pub fn head(&self) -> Result<Arc<Version>, Fault> {
        let top = self.all.last().and_then(|layer| layer.whole.clone());
        top.ok_or_else(|| Fault::new("the dev chain has no state"))
    }

    /// Returns the state after a block and its edits.
    pub fn version(&mut self, digest: &B256) -> Result<Arc<Version>, Trouble> {
        let at = self.newest.get(digest).copied();
        Ok(self.at(at.ok_or(Trouble::Unknown(*digest))?)?)
    }

    pub fn contains(&self, digest: &B256) -> bool {
        self.newest.contains_key(digest)
    }

    /// Returns the preimage of a hash in the latest state.
    pub fn name(&self, hash: &B256) -> Result<Name, Fault> {
        let name = self.names.get(hash).copied();
        name.ok_or_else(|| Fault::new(format!("the preimage of {hash} is unknown")))
    }

    /// Adds a state as the new top layer.
    pub fn push(&mut self, version: Arc<Version>, changes: Changes) {
        if self.store.remote.is_some() {
            let mut pairs = changes.after.iter().zip(&changes.before);
            self.is_irreversible |= pairs
                .any(|(after, before)| after.1.is_wiped && before.1.info.is_some());
        }
        let mut codes = Vec::new();
        for (hash, code) in changes.codes {
            if !self.store.has_fresh_code(&hash) {
                self.store.add_code(hash, code);
                codes.push(hash);
            }
        }
        let mut names = Vec::new();
        for (hash, name) in changes.names {
            if self.names.insert(hash, name).is_none() {
                names.push(hash);
            }
        }
        if !self.all.is_empty() {
            self.whole_changes += version.change_count;
        }
        self.newest.insert(version.position.digest, self.all.len());
        self.all.push(Layer {
            number: version.position.number,
            digest: version.position.digest,
            extra_data: version.extra_data.clone(),
            undo: history::encode(&changes.before),
            change_count: version.change_count,
            whole: Some(version),
            codes,
            names,
        });
        while self.is_too_much() {
            self.all[self.first_whole].whole = None;
            self.first_whole += 1;
            self.whole_changes -= self.all[self.first_whole].change_count;
        }
    }

    fn is_too_much(&self) -> bool {
        let whole = self.all.len() - self.first_whole;
        let is_much = whole > WHOLE_LAYERS;
        !self.is_irreversible
            && (is_much || (whole > 1 && self.whole_changes > WHOLE_CHANGES))
    }

    /// Removes all layers except the lowest `count`.
    pub fn cut(&mut self, count: usize) -> Result<(), Fault> {
        if count == 0 || count > self.all.len() {
            return Err(Fault::new(format!("no state {count} to go back to")));
        }
        let top = self.at(count - 1)?;
        for layer in self.all.drain(count..) {
            layer.codes.iter().for_each(|hash| self.store.remove_code(hash));
            for hash in &layer.names {
                self.names.remove(hash);
            }
            self.newest.remove(&layer.digest);
        }
        self.newest.insert(top.position.digest, count - 1);
        self.all[count - 1].whole = Some(top);
        self.first_whole = self.first_whole.min(count - 1);
        let whole = &self.all[self.first_whole + 1..];
        self.whole_changes = whole.iter().map(|layer| layer.change_count).sum();
        self.remembered.clear();
        Ok(())
    }

    fn at(&mut self, at: usize) -> Result<Arc<Version>, Fault> {
        if let Some(whole) = &self.all[at].whole {
            return Ok(whole.clone());
        }
        if let Some((_, version)) = self.remembered.iter().find(|entry| entry.0 == at) {
            return Ok(version.clone());
        }
        let version = Arc::new(self.made_again(at)?);
        if self.remembered.len() >= REMEMBERED {
            self.remembered.pop_front();
        }
        self.remembered.push_back((at, version.clone()));
        Ok(version)
    }

    fn made_again(&self, at: usize) -> Result<Version, Fault> {
        let from = self.all[self.first_whole].whole.as_ref();
        let from = from.ok_or_else(|| Fault::new("the dev chain has no state"))?;
        let mut rewind = Rewind::default();
        for layer in &self.all[at + 1..=self.first_whole] {
            rewind.add(&layer.undo)?;
        }
        let state = from.state.apply(&rewind.changes())?;
        Ok(Version {
            position: self.position(at),
            validators: read_validators(&state)?,
            extra_data: self.all[at].extra_data.clone(),
            state,
            change_count: self.all[at].change_count,
            replaced: Default::default(),
        })
    }

    /// Returns the number, hash and ancestor hashes of the block in layer `at`.
    fn position(&self, at: usize) -> Position {
        let mut ancestors = Vec::with_capacity(ANCESTORS);
        for layer in self.all[..=at].iter().rev() {
            if ancestors.last() != Some(&layer.digest) {
                ancestors.push(layer.digest);
            }
            if ancestors.len() == ANCESTORS {
                break;
            }
        }
        let Layer { number, digest, .. } = self.all[at];
        Position { number, digest, ancestors }
    }
}
