//! The file of the state, opened anew now and then.
//!
//! redb keeps every page that it wrote, as long as its cache has room, and only closing
//! empties that. An idle chain would fill it with what nobody reads, about a kilobyte a
//! block, and a smaller one would cost a busy chain a quarter of each checkpoint.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use redb::backends::FileBackend;
use redb::{Database, StorageBackend};

use crate::Error;
use crate::patience::Patient;

/// What redb may cache of a file where nobody says more. A checkpoint that exceeds half of
/// it is written in parts, and those are read again for their checksums.
const CACHE_BYTES: usize = 32 << 20;
/// Blocks after which the file is opened anew, which takes some milliseconds.
const REOPENED_BLOCKS: usize = 2_048;

/// The database file that holds the state.
#[derive(Default)]
pub struct StateFile {
    /// Empty once closed.
    database: RwLock<Option<Database>>,
    /// Where it is, and what may be cached of it; nowhere in memory.
    place: Option<(PathBuf, usize)>,
    /// Written since it was opened.
    blocks: AtomicUsize,
    /// Whether writes wait for room on a full disk.
    is_patient: Arc<AtomicBool>,
}

impl StateFile {
    /// Opens or makes the file in a folder.
    pub fn open(folder: &Path, cache_bytes: usize) -> Result<Self, Error> {
        std::fs::create_dir_all(folder)?;
        let place = (folder.join("state.redb"), cache_bytes);
        let file = Self::default();
        let database = RwLock::new(Some(database_at(&place, &file.is_patient)?));
        Ok(Self { database, place: Some(place), ..file })
    }

    /// The same over any backend; it stays open.
    pub fn on(backend: impl StorageBackend) -> Result<Self, Error> {
        let file = Self::default();
        let made = database_on(backend, CACHE_BYTES, &file.is_patient)?;
        Ok(Self { database: RwLock::new(Some(made)), ..file })
    }

    /// Whether writes wait for room on a full disk from now on; else it is an error.
    pub fn set_patient(&self, is_patient: bool) {
        self.is_patient.store(is_patient, Ordering::Relaxed);
    }

    /// Releases the file.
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

    /// Call it after each checkpoint, with the number of its blocks.
    pub fn note_written(&self, blocks: usize) -> Result<(), Error> {
        if self.blocks.fetch_add(blocks, Ordering::Relaxed) + blocks < REOPENED_BLOCKS {
            return Ok(());
        }
        self.blocks.store(0, Ordering::Relaxed);
        self.reopen()
    }

    /// Readers wait meanwhile.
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

/// Empties a file whose making was cut short: redb writes its mark last, and until then
/// nothing can be in it.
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
