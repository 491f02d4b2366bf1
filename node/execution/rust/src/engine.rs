//! A node's execution engine: committed states, pending blocks and checkpoints.
//!
//! `build` and `execute` run on a committed state without changing it and produce a
//! pending block. `commit` makes a pending block the head and drops its siblings.
//! Callers must serialize the calls that change the engine; any thread may read views
//! meanwhile.
//!
//! Trie pages may use half of the memory setting. While a checkpoint is being written
//! they may use 50 % more, counting superseded pages; beyond that, commits wait for the
//! disk. The file cache uses a sixteenth of the setting. The recent full versions have
//! a fixed size (`window`), and undo records leave memory with each checkpoint. The
//! allocator adds fragmentation and keeps freed memory for a minute.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};

use alloy_primitives::{B256, Bytes};
use serde_json::Value;

use crate::error::{Fault, Trouble};
use crate::genesis;
use crate::header::Header;
use crate::phases::{Phase, Span};
use crate::propose::Chain;
use crate::saver::Saver;
use crate::state::State;
use crate::store::{Checkpoint, Past, Position, Store};
use crate::trie::Source;
use crate::tx::Checker;
use crate::version::{
    Executed, Pending, Version, extra_data, keep_latest, read_validators,
};
use crate::window::{Window, resident};

/// Number of changed accounts and slots that triggers a checkpoint.
const CHECKPOINT_CHANGES: usize = 1_000_000;
/// Approximate extra bytes per changed account or slot while a checkpoint is being
/// written. They belong to superseded pages that have not been written yet.
const KEPT_BYTES: usize = 1_000;

/// The file cache may use the memory setting divided by this number.
const FILE_CACHE_SHARE: usize = 16;

/// The operator's settings for the engine.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of recent block states that stay readable.
    pub window: u64,
    /// Whether every historical state stays readable.
    pub is_archive: bool,
    /// The number of blocks between checkpoints.
    pub checkpoint_blocks: usize,
    /// The approximate memory budget of this executor.
    pub memory_bytes: usize,
    /// The number of threads for signature recovery and large trie updates.
    pub threads: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            window: 128,
            is_archive: false,
            checkpoint_blocks: 128,
            memory_bytes: 1 << 30,
            threads: 1,
        }
    }
}

/// A node's executor and its state store.
pub struct Engine {
    pub store: Arc<Store>,
    pub checker: Arc<Checker>,
    settings: Settings,
    inner: Mutex<Inner>,
    saver: Mutex<Saver>,
}

struct Inner {
    window: Window,
    pending: Vec<Pending>,
    /// The state of the latest checkpoint, whether finished or still being written.
    saved: State,
    unsaved: Unsaved,
    /// The checkpoint height at the last eviction. Pages are evicted once per
    /// checkpoint.
    evicted_at: u64,
}

#[derive(Default)]
struct Unsaved {
    codes: Vec<(B256, Bytes)>,
    blocks: usize,
    change_count: usize,
}

impl Engine {
    /// Opens the state in a folder, or creates it from the genesis and its RLP-encoded
    /// header. Without a folder the state is kept in memory.
    pub fn open(
        folder: Option<&Path>,
        genesis: &Value,
        header: &[u8],
        settings: Settings,
    ) -> Result<Self, Trouble> {
        let store = Store::open(folder, settings.memory_bytes / FILE_CACHE_SHARE)?;
        Self::with_store(store, genesis, header, settings)
    }

    pub fn with_store(
        store: Store,
        genesis: &Value,
        header: &[u8],
        settings: Settings,
    ) -> Result<Self, Trouble> {
        let header = Header::decode(header).map_err(Trouble::Usage)?;
        let chain_id = genesis["config"]["chainId"].as_u64();
        let chain_id =
            chain_id.ok_or_else(|| Trouble::Usage("genesis: no chain id".into()))?;
        let checker = Checker::new(chain_id, settings.threads)
            .map_err(|error| Fault::new(format!("threads: {error}")))?
            .of_genesis(genesis)?;
        let store = Arc::new(store);
        let empty = State::empty(store.clone(), settings.threads > 1);
        let (position, state) = match store.load(header.digest, &empty)? {
            Some(found) => found,
            None => begin(&store, genesis, &header, &empty)?,
        };
        let validators = read_validators(&state)?;
        let version = Version {
            extra_data: extra_data(validators.as_deref(), &header.inner.extra_data),
            validators,
            position: position.clone(),
            state: state.clone(),
            change_count: 0,
            replaced: Mutex::default(),
        };
        let saver = Saver::start(store.clone(), header.digest, position)?;
        let inner = Inner {
            window: Window::new(
                store.clone(),
                Arc::new(version),
                settings.window,
                settings.is_archive,
            ),
            pending: Vec::new(),
            saved: state,
            unsaved: Unsaved::default(),
            evicted_at: 0,
        };
        let (inner, saver) = (Mutex::new(inner), Mutex::new(saver));
        Ok(Self { store, checker: Arc::new(checker), settings, inner, saver })
    }

    /// Returns the bytes of trie pages in memory and the number of pages loaded from
    /// disk.
    pub fn memory(&self) -> (usize, usize) {
        let meter = self.store.meter();
        (resident(&self.store), meter.loads.load(Ordering::Relaxed))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn saver(&self) -> MutexGuard<'_, Saver> {
        self.saver.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the latest block whose state would survive a crash.
    pub fn durable(&self) -> Position {
        self.saver().durable()
    }

    /// Returns the latest committed block.
    pub fn head(&self) -> Arc<Version> {
        self.lock().window.head()
    }

    /// The state after a committed block, for reading values. Unlike `version`, an archive
    /// does not rewind for it, and the state may have no trie.
    pub fn readable(&self, digest: &B256) -> Result<Arc<Version>, Trouble> {
        if let Some(version) = self.lock().window.recent(digest) {
            return Ok(version);
        }
        if self.settings.is_archive {
            let journey = self.lock().window.rewind(digest)?;
            if let Some(version) = journey.indexed(&self.store)? {
                return Ok(Arc::new(version));
            }
        }
        self.version(digest)
    }

    /// Returns the state after a committed block with its trie. Fails with `Distant` if
    /// that needs more than about `most_read` changes to be undone.
    pub fn rewound(
        &self,
        digest: &B256,
        most_read: usize,
    ) -> Result<Arc<Version>, Trouble> {
        if let Some(version) = self.lock().window.recent(digest) {
            return Ok(version);
        }
        let rewind = self.lock().window.rewind(digest)?;
        // Rewinding is slow, so it runs without the lock.
        let version = Arc::new(rewind.run(&self.store, most_read)?);
        self.lock().window.remember(version.clone());
        Ok(version)
    }

    /// Makes an executed block the head. Committing a committed block does nothing.
    pub fn commit(&self, digest: &B256) -> Result<(), Trouble> {
        let _span = Span::begin(Phase::Commit);
        self.saver().check()?;
        let mut inner = self.lock();
        let found =
            inner.pending.iter().position(|pending| pending.executed.digest == *digest);
        let Some(at) = found else {
            return match inner.window.height(digest)? {
                Some(_) => Ok(()),
                None => Err(Trouble::Unknown(*digest)),
            };
        };
        let number = inner.pending[at].version.position.number;
        if inner.pending[at].parent != inner.window.head().position.digest {
            let message = format!("block {number} does not follow the committed head");
            return Err(Fault::new(message).into());
        }
        let chosen = inner.pending.swap_remove(at);
        let siblings = std::mem::take(&mut inner.pending);
        for (hash, code) in &chosen.changes.codes {
            self.store.add_code(*hash, code.clone());
            inner.unsaved.codes.push((*hash, code.original_bytes()));
        }
        inner.unsaved.blocks += 1;
        inner.unsaved.change_count += chosen.version.change_count;
        drop(inner.window.push(chosen.version, &chosen.changes.before)?);
        inner.window.release();
        self.give_up_pages(&mut inner)?;
        let due = self.due_checkpoint(&mut inner);
        drop(inner);
        drop(siblings);
        self.checker.forget(&chosen.hashes);
        if let Some(checkpoint) = due {
            self.saver().save(checkpoint)?;
        }
        Ok(())
    }

    /// Discards an executed block. An unknown hash is ignored.
    pub fn discard(&self, digest: &B256) {
        let mut inner = self.lock();
        let is_other = |pending: &Pending| pending.executed.digest != *digest;
        let (kept, dropped) =
            std::mem::take(&mut inner.pending).into_iter().partition(is_other);
        inner.pending = kept;
        drop(inner);
        drop::<Vec<Pending>>(dropped);
    }

    /// Writes all committed state to disk.
    pub fn flush(&self) -> Result<(), Fault> {
        let checkpoint = {
            let mut inner = self.lock();
            (inner.unsaved.blocks > 0).then(|| self.checkpoint(&mut inner))
        };
        let saver = self.saver();
        if let Some(checkpoint) = checkpoint {
            saver.save(checkpoint)?;
        }
        saver.flush()
    }

    /// Flushes and closes the file without waiting for space on a full disk. Open views
    /// can still read the pages that are in memory.
    pub fn close(&self) -> Result<(), Fault> {
        self.store.lose_patience();
        let flushed = self.flush();
        self.saver().stop();
        self.store.close();
        flushed
    }

    /// Returns a checkpoint if one is due.
    ///
    /// While a checkpoint is being written, up to four times as many changes may
    /// accumulate before a commit waits for the disk. A commit also waits when pages
    /// exceed their memory limit by half, because unsaved pages cannot be evicted.
    fn due_checkpoint(&self, inner: &mut Inner) -> Option<Checkpoint> {
        let saver = self.saver();
        let durable = saver.durable().number;
        inner.window.forget_saved(durable);
        let unsaved = &inner.unsaved;
        let (factor, spare, kept) = match saver.is_idle() {
            true => (1, 0, 0),
            false => (4, self.page_bytes() / 2, unsaved.change_count * KEPT_BYTES),
        };
        let is_short = resident(&self.store) + kept > self.page_bytes() + spare;
        let is_due = is_short
            || unsaved.blocks >= factor * self.settings.checkpoint_blocks
            || unsaved.change_count >= factor * CHECKPOINT_CHANGES;
        drop(saver);
        is_due.then(|| self.checkpoint(inner))
    }

    fn checkpoint(&self, inner: &mut Inner) -> Checkpoint {
        let head = inner.window.head();
        let unsaved = std::mem::take(&mut inner.unsaved);
        let number = head.position.number;
        let oldest = number.saturating_sub(self.settings.window);
        let keep_from = (!self.settings.is_archive).then_some(oldest);
        Checkpoint {
            old: std::mem::replace(&mut inner.saved, head.state.clone()),
            new: head.state.clone(),
            position: head.position.clone(),
            codes: unsaved.codes,
            blocks: inner.window.unsaved(),
            keep_from,
        }
    }

    /// Returns the memory limit for pages. The window, code and file cache use the
    /// rest.
    fn page_bytes(&self) -> usize {
        self.settings.memory_bytes / 2
    }

    /// Evicts the least recently used pages if they exceed their memory limit.
    fn give_up_pages(&self, inner: &mut Inner) -> Result<(), Fault> {
        let limit = self.page_bytes();
        let durable = self.saver().durable().number;
        if resident(&self.store) <= limit || durable <= inner.evicted_at {
            return Ok(());
        }
        inner.evicted_at = durable;
        inner.window.head().state.give_up_pages(limit / 10 * 8)
    }
}

impl Chain for Engine {
    fn store(&self) -> &Arc<Store> {
        &self.store
    }

    fn checker(&self) -> &Arc<Checker> {
        &self.checker
    }

    fn version(&self, digest: &B256) -> Result<Arc<Version>, Trouble> {
        self.rewound(digest, usize::MAX)
    }

    fn pending(&self, digest: &B256) -> Option<Arc<Executed>> {
        let inner = self.lock();
        let found =
            inner.pending.iter().find(|pending| pending.executed.digest == *digest);
        found.map(|pending| pending.executed.clone())
    }

    fn keep(&self, pending: Pending) {
        let mut inner = self.lock();
        let head = inner.window.head().position.number;
        keep_latest(&mut inner.pending, pending, head);
    }
}

/// Builds the genesis state and makes it durable.
fn begin(
    store: &Arc<Store>,
    genesis: &Value,
    header: &Header,
    empty: &State,
) -> Result<(Position, State), Trouble> {
    let first = genesis::first_state(&genesis["alloc"], empty)?;
    if first.state.root() != header.inner.state_root {
        return Err(Trouble::Usage(format!(
            "the genesis state root {} does not match {} in its header, so the file was \
             edited: create a new network with `chandlery init`",
            first.state.root(),
            header.inner.state_root
        )));
    }
    let position =
        Position { number: 0, digest: header.digest, ancestors: vec![header.digest] };
    let checkpoint = Checkpoint {
        old: empty.clone(),
        new: first.state.clone(),
        position: position.clone(),
        codes: first.codes,
        blocks: vec![Past { number: 0, digest: header.digest, undo: Arc::default() }],
        keep_from: None,
    };
    store.save(&checkpoint, header.digest)?;
    Ok((position, first.state))
}
