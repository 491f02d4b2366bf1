//! The state file, which is reopened periodically to empty redb's cache.
//!
//! redb caches every page that it writes, and only closing the file empties the cache.
//! An idle chain would fill it with unused pages at about a kilobyte per block, while a
//! smaller cache would cost a busy chain a quarter of each checkpoint's time.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use redb::backends::FileBackend;
use redb::{Database, StorageBackend};

use crate::Error;
use crate::patience::Patient;

/// The default size of redb's cache. A checkpoint larger than half of the cache is
/// written in parts, which are then read back to compute their checksums.
const CACHE_BYTES: usize = 32 << 20;
/// Number of blocks after which the file is reopened, which takes a few milliseconds.
const REOPENED_BLOCKS: usize = 2_048;

/// The database file that holds the state.
#[derive(Default)]
pub struct StateFile {
    /// The open database, or `None` after closing.
    database: RwLock<Option<Database>>,
    /// The file's path and cache size, or `None` for an in-memory database.
    place: Option<(PathBuf, usize)>,
    /// The number of blocks written since the file was opened.
    blocks: AtomicUsize,
    /// Whether writes wait for free space when the disk is full.
    is_patient: Arc<AtomicBool>,
}

impl StateFile {
    /// Opens or creates the state file in a folder.
    pub fn open(folder: &Path, cache_bytes: usize) -> Result<Self, Error> {
        std::fs::create_dir_all(folder)?;
        let place = (folder.join("state.redb"), cache_bytes);
        let file = Self::default();
        let database = RwLock::new(Some(database_at(&place, &file.is_patient)?));
        Ok(Self { database, place: Some(place), ..file })
    }

    /// Opens a database on any backend. Such a database is never reopened.
    pub fn on(backend: impl StorageBackend) -> Result<Self, Error> {
        let file = Self::default();
        let made = database_on(backend, CACHE_BYTES, &file.is_patient)?;
        Ok(Self { database: RwLock::new(Some(made)), ..file })
    }

    /// Sets whether writes to a full disk wait for free space instead of failing.
    pub fn set_patient(&self, is_patient: bool) {
        self.is_patient.store(is_patient, Ordering::Relaxed);
    }

    /// Closes the file.
    pub fn close(&self) {
        let mut database =
            self.database.write().unwrap_or_else(PoisonError::into_inner);
        *database = None;
    }

    pub(crate) fn with<T>(
        &self,
        run: impl FnOnce(&Database) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        run(database.as_ref().ok_or(Error::Closed)?)
    }

    /// Counts the blocks of a finished checkpoint, and reopens the file when that is
    /// due.
    pub fn note_written(&self, blocks: usize) -> Result<(), Error> {
        if self.blocks.fetch_add(blocks, Ordering::Relaxed) + blocks < REOPENED_BLOCKS {
            return Ok(());
        }
        self.blocks.store(0, Ordering::Relaxed);
        self.reopen()
    }

    /// Closes and reopens the file, blocking readers in the meantime.
    fn reopen(&self) -> Result<(), Error> {
        let Some(place) = &self.place else { return Ok(()) };
        let mut database =
            self.database.write().unwrap_or_else(PoisonError::into_inner);
        if database.take().is_some() {
            *database = Some(database_at(place, &self.is_patient)?);
        }
        Ok(())
    }
}

fn database_at(
    (path, cache_bytes): &(PathBuf, usize),
    is_patient: &Arc<AtomicBool>,
) -> Result<Database, Error> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    let file = options.open(path)?;
    let backend = FileBackend::new(file)?;
    database_on(backend, *cache_bytes, is_patient)
}

fn database_on(
    backend: impl StorageBackend,
    cache_bytes: usize,
    is_patient: &Arc<AtomicBool>,
) -> Result<Database, Error> {
    clear_unfinished(&backend)?;
    let mut builder = Database::builder();
    builder.set_cache_size(cache_bytes);
    Ok(builder.create_with_backend(Patient::new(backend, is_patient.clone()))?)
}

/// Truncates a file whose creation was interrupted. redb writes its magic number last,
/// so a file without one holds no data.
fn clear_unfinished(backend: &impl StorageBackend) -> std::io::Result<()> {
    let mut mark = [0; 9];
    if backend.len()? >= mark.len() as u64 {
        backend.read(0, &mut mark)?;
    }
    match backend.len()? {
        0 => Ok(()),
        _ if mark == [0; 9] => backend.set_len(0),
        _ => Ok(()),
    }
}
