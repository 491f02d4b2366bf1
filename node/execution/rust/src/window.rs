//! The window of readable states. The newest are kept in full, and older ones are
//! rebuilt on demand from undo records.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use alloy_primitives::{B256, Bytes};

use crate::archive::Archived;
use crate::error::{Fault, Trouble};
use crate::history::{self, Rewind, Undo};
use crate::state::AccountChange;
use crate::store::{ANCESTORS, Past, Position, Store};
use crate::trie::{ErasedPage, Replaced, Source};
use crate::version::{Version, extra_data, read_validators};

/// Maximum number of changed accounts and slots (about 2.5 kB each) in the full
/// versions.
const WHOLE_CHANGES: usize = 10_000;
/// Maximum number of rebuilt versions that are cached.
const REMEMBERED: usize = 4;
/// Maximum total number of changed accounts and slots in the cached rebuilt versions.
const REMEMBERED_CHANGES: usize = 200_000;
/// Maximum number of accounts and slots to restore for one old state. Each takes about
/// 300 bytes and 10 us.
const REWOUND_CHANGES: usize = 1_000_000;
/// The time limit for reading the undo records for one old state.
const REWIND_TIME: Duration = Duration::from_secs(10);

/// Returns the bytes of memory that trie pages use.
pub fn resident(store: &Store) -> usize {
    store.meter().resident_bytes.load(Ordering::Relaxed)
}

/// The readable states of a node.
pub struct Window {
    store: Arc<Store>,
    /// Consecutive full versions, ending with the head.
    whole: VecDeque<Arc<Version>>,
    change_count: usize,
    /// Blocks that the store does not hold yet, by number.
    unsaved: BTreeMap<u64, Past>,
    numbers: HashMap<B256, u64>,
    remembered: VecDeque<Arc<Version>>,
    shells: Shells,
    is_archive: bool,
    length: u64,
}

impl Window {
    /// Creates a window that keeps `length` states readable, or all states on an
    /// archive node.
    pub fn new(
        store: Arc<Store>,
        head: Arc<Version>,
        length: u64,
        is_archive: bool,
    ) -> Self {
        Self {
            store,
            whole: VecDeque::from([head]),
            change_count: 0,
            unsaved: BTreeMap::new(),
            numbers: HashMap::new(),
            remembered: VecDeque::new(),
            shells: Shells::default(),
            is_archive,
            length: length.max(1),
        }
    }

    pub fn head(&self) -> Arc<Version> {
        self.whole[self.whole.len() - 1].clone()
    }

    /// Adds the new head and returns the versions that are no longer kept in full.
    pub fn push(
        &mut self,
        version: Arc<Version>,
        before: &[(B256, AccountChange)],
    ) -> Result<Vec<Arc<Version>>, Fault> {
        let roots = match self.is_archive {
            true => history::encode_roots(&self.head().state, before)?,
            false => Vec::new(),
        };
        let (number, digest) = (version.position.number, version.position.digest);
        let undo = Arc::new(Undo::new(history::encode(before), roots));
        self.unsaved.insert(number, Past { number, digest, undo });
        self.numbers.insert(digest, number);
        self.change_count += version.change_count;
        let replaced =
            version.replaced.lock().map(|mut pages| std::mem::take(&mut *pages));
        self.shells.replaced.push_back((number, replaced.unwrap_or_default()));
        self.whole.push_back(version);
        self.store.meter().clock.fetch_add(1, Ordering::Relaxed);
        let mut dropped = Vec::new();
        while self.whole.len() > 1
            && (self.whole.len() as u64 > self.length
                || self.change_count > WHOLE_CHANGES)
        {
            if let Some(oldest) = self.whole.pop_front() {
                self.shells.retired.push(Arc::downgrade(&oldest));
                dropped.push(oldest);
            }
            // A version's changes measure the memory that only its predecessor
            // retained.
            self.change_count -= self.whole[0].change_count;
        }
        Ok(dropped)
    }

    /// Frees the pages of versions that have no readers left. Call this after dropping
    /// the versions that `push` returned.
    pub fn release(&mut self) {
        let kept = self.whole.front().into_iter().chain(&self.remembered);
        let oldest = kept.map(|version| version.position.number).min();
        self.shells.release(oldest.unwrap_or_default());
    }

    /// Returns the blocks that the next checkpoint must write.
    pub fn unsaved(&self) -> Vec<Past> {
        self.unsaved.values().cloned().collect()
    }

    /// Frees the undo data of blocks that have been saved.
    pub fn forget_saved(&mut self, durable: u64) {
        if self.unsaved.first_key_value().is_none_or(|(number, _)| *number > durable) {
            return;
        }
        self.shells.look_again();
        let later = self.unsaved.split_off(&(durable + 1));
        for past in std::mem::replace(&mut self.unsaved, later).values() {
            self.numbers.remove(&past.digest);
        }
        let oldest = self.head().position.number.saturating_sub(self.length);
        if !self.is_archive {
            self.remembered.retain(|version| version.position.number >= oldest);
        }
    }

    /// Returns a block's version if it is in memory.
    pub fn recent(&self, digest: &B256) -> Option<Arc<Version>> {
        let mut all = self.whole.iter().rev().chain(&self.remembered);
        all.find(|version| version.position.digest == *digest).cloned()
    }

    /// Returns the height of a committed block that is still known.
    pub fn height(&self, digest: &B256) -> Result<Option<u64>, Fault> {
        let whole = self.recent(digest).map(|version| version.position.number);
        match whole.or_else(|| self.numbers.get(digest).copied()) {
            Some(number) => Ok(Some(number)),
            None => self.store.number(digest),
        }
    }

    /// Plans the rewind to a version that is not in memory.
    pub fn rewind(&self, digest: &B256) -> Result<Journey, Trouble> {
        let unknown = || Trouble::Unknown(*digest);
        let number = self.height(digest)?.ok_or_else(unknown)?;
        let head = self.head().position.number;
        if !self.is_archive && number + self.length <= head {
            return Err(unknown());
        }
        let all = self.whole.iter().chain(&self.remembered);
        let newer = all.filter(|version| version.position.number > number);
        let from =
            newer.min_by_key(|version| version.position.number).ok_or_else(unknown)?;
        let unsaved = self.unsaved.clone();
        Ok(Journey { from: from.clone(), number, digest: *digest, unsaved })
    }

    /// Caches a version that was rebuilt from undo records.
    pub fn remember(&mut self, version: Arc<Version>) {
        let mut changes: usize =
            self.remembered.iter().map(|version| version.change_count).sum();
        changes += version.change_count;
        self.remembered.push_back(version);
        while self.remembered.len() > REMEMBERED || changes > REMEMBERED_CHANGES {
            let Some(oldest) = self.remembered.pop_front() else { break };
            changes -= oldest.change_count;
            self.shells.retired.push(Arc::downgrade(&oldest));
        }
    }
}

/// Pages that the latest state has replaced. The last checkpoint's state still points
/// to them and would keep a second copy of everything that changed, so their contents
/// are freed once no readable version needs them.
#[derive(Default)]
struct Shells {
    /// The pages grouped by the block that replaced them, in ascending order.
    replaced: VecDeque<(u64, Replaced)>,
    /// Pages that have no readers but have not been written yet.
    late: Replaced,
    late_checked: usize,
    /// Versions that a view may still hold.
    retired: Vec<Weak<Version>>,
}

impl Shells {
    fn release(&mut self, oldest_kept: u64) {
        self.retired.retain(|version| version.strong_count() > 0);
        let alive = self.retired.iter().filter_map(Weak::upgrade);
        let oldest = alive.map(|version| version.position.number).min();
        let oldest = oldest.map_or(oldest_kept, |oldest| oldest.min(oldest_kept));
        while self.replaced.front().is_some_and(|(number, _)| *number <= oldest) {
            let pages = self.replaced.pop_front().map(|(_, pages)| pages);
            let pages = pages.unwrap_or_default().into_iter();
            self.late.extend(pages.filter(|page| !is_released(page)));
        }
        // Rescanning only when the list has doubled keeps the amortized cost constant.
        if self.late.len() > 2 * self.late_checked.max(1_000) {
            self.look_again();
        }
    }

    fn look_again(&mut self) {
        self.late.retain(|page| !is_released(page));
        self.late_checked = self.late.len();
    }
}

/// Tries to free a page's content, and returns whether the page or its content is gone.
fn is_released(page: &Weak<dyn ErasedPage>) -> bool {
    page.upgrade().is_none_or(|page| page.release())
}

/// A planned rewind from one version to an older one.
pub struct Journey {
    from: Arc<Version>,
    number: u64,
    digest: B256,
    unsaved: BTreeMap<u64, Past>,
}

impl Journey {
    /// Returns the older version as read through the history index, without a trie.
    /// Returns `None` if the index does not cover the blocks in between.
    pub fn indexed(&self, store: &Arc<Store>) -> Result<Option<Version>, Fault> {
        let newest = self.from.position.number;
        let saved = self.unsaved.keys().next().map_or(newest, |first| first - 1);
        if !store.is_indexed(self.number + 1, saved.min(newest))? {
            return Ok(None);
        }
        let (newer, unsaved) = (self.from.clone(), self.unsaved.clone());
        let earlier = Archived::new(store.clone(), self.number, newer, unsaved);
        Ok(Some(Version {
            position: self.position(store)?,
            state: self.from.state.as_of(Arc::new(earlier)),
            extra_data: Bytes::new(),
            validators: None,
            change_count: 0,
            replaced: Mutex::default(),
        }))
    }

    /// Rebuilds the older version with its trie, reading about `most_read` changes at most.
    pub fn run(self, store: &Store, most_read: usize) -> Result<Version, Trouble> {
        let mut rewind = Rewind::default();
        let until = Instant::now() + REWIND_TIME;
        for number in self.number + 1..=self.from.position.number {
            let is_large = rewind.size() > REWOUND_CHANGES || rewind.read() > most_read;
            if is_large || Instant::now() >= until {
                return Err(self.too_far());
            }
            match self.unsaved.get(&number) {
                Some(past) => rewind.add(&past.undo.record)?,
                None => {
                    let undo = store.undo(number)?;
                    rewind.add(&undo.ok_or(Trouble::Unknown(self.digest))?)?;
                }
            }
        }
        let change_count = rewind.size();
        let state = self.from.state.single_threaded().apply(&rewind.changes())?;
        let validators = read_validators(&state)?;
        let extra_data = extra_data(validators.as_deref(), &Bytes::new());
        let position = self.position(store)?;
        let replaced = Mutex::default();
        Ok(Version { position, state, extra_data, validators, change_count, replaced })
    }

    fn too_far(&self) -> Trouble {
        Trouble::Distant(format!(
            "block {} lies too far back for a proof: more than {REWOUND_CHANGES} \
             accounts and slots changed since, or reading them takes more than {} s; ask for a \
             newer block",
            self.number,
            REWIND_TIME.as_secs(),
        ))
    }

    fn position(&self, store: &Store) -> Result<Position, Fault> {
        let mut ancestors = vec![self.digest];
        let unsaved = self.unsaved.range(..self.number).rev().take(ANCESTORS - 1);
        ancestors.extend(unsaved.map(|(_, past)| past.digest));
        store.complete_ancestors(self.number, &mut ancestors)?;
        Ok(Position { number: self.number, digest: self.digest, ancestors })
    }
}
