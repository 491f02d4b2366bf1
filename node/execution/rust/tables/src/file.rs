//! The state file, which is reopened periodically to empty redb's cache.
//!
//! redb caches every page that it writes, and only closing the file empties the cache.
//! An idle chain would fill it with unused pages at about a kilobyte per block, while a
//! smaller cache would cost a busy chain a quarter of each checkpoint's time.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use redb::backends::FileBackend;
use redb::{Database, StorageBackend};

use crate::Error;
use crate::checked::{Checked, Checksums, PAGE_BYTES};
use crate::patience::Patient;

/// The default size of redb's cache. A checkpoint larger than half of the cache is
/// written in parts, which are then read back to compute their checksums.
const CACHE_BYTES: usize = 32 << 20;
/// Number of blocks after which the file is reopened, which takes a few milliseconds.
const REOPENED_BLOCKS: usize = 2_048;
/// The length of the magic number at the start of a redb file.
const MAGIC_BYTES: usize = 9;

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
    checksums: Arc<Checksums>,
}

impl StateFile {
    /// Opens or creates the state file in a folder, and checks all of it.
    pub fn open(folder: &Path, cache_bytes: usize) -> Result<Self, Error> {
        std::fs::create_dir_all(folder)?;
        let path = folder.join("state.redb");
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let backend = FileBackend::new(options.open(&path)?);
        let file = Self::opened_on(backend, cache_bytes)?;
        Ok(Self { place: Some((path, cache_bytes)), ..file })
    }

    /// Opens a database on any backend. Such a database is never reopened.
    pub fn on(backend: impl StorageBackend) -> Result<Self, Error> {
        Self::opened_on(backend, CACHE_BYTES)
    }

    fn opened_on(
        backend: impl StorageBackend,
        cache_bytes: usize,
    ) -> Result<Self, Error> {
        clear_unfinished(&backend)?;
        let file = Self::default();
        let database = file.database_on(backend, cache_bytes, true)?;
        Ok(Self { database: RwLock::new(Some(database)), ..file })
    }

    fn database_on(
        &self,
        backend: impl StorageBackend,
        cache_bytes: usize,
        checks_integrity: bool,
    ) -> Result<Database, Error> {
        let checked = Checked { inner: backend, checksums: self.checksums.clone() };
        let mut builder = Database::builder();
        builder.set_cache_size(cache_bytes);
        builder.set_check_integrity_on_open(checks_integrity);
        let patient = Patient::new(checked, self.is_patient.clone());
        Ok(builder.create_with_backend(patient)?)
    }

    /// Returns the first damage that a read has found.
    pub fn damage(&self) -> Option<Error> {
        self.checksums.damage.get().cloned().map(Error::Damaged)
    }

    /// Checks up to `count` pages on disk, starting at page `first`. Returns the next
    /// page, or `None` at the end of the file.
    pub fn verify(&self, first: usize, count: usize) -> Result<Option<usize>, Error> {
        let Some((path, _)) = &self.place else { return Ok(None) };
        let file = self.with(|_| self.existing_file(path))?;
        let read = |offset, page: &mut [u8]| {
            (&file).seek(SeekFrom::Start(offset))?;
            (&file).read_exact(page)
        };
        let next = first.saturating_add(count);
        Ok(self.checksums.verify(first..next, read)?.then_some(next))
    }

    fn existing_file(&self, path: &Path) -> Result<File, Error> {
        match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(self.checksums.damaged("its file was deleted".into()).into())
            }
            opened => Ok(opened?),
        }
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
        let Some((path, cache_bytes)) = &self.place else { return Ok(()) };
        let mut database =
            self.database.write().unwrap_or_else(PoisonError::into_inner);
        if database.take().is_some() {
            let backend = FileBackend::new(self.existing_file(path)?);
            *database = Some(self.database_on(backend, *cache_bytes, false)?);
        }
        Ok(())
    }
}

/// Truncates a file whose creation was interrupted. redb writes its magic number last,
/// and all other pages after that. A file with data but no magic number is damaged.
fn clear_unfinished(backend: &impl StorageBackend) -> std::io::Result<()> {
    let length = backend.len()?;
    let mut page = [0; PAGE_BYTES];
    for offset in (0..length).step_by(PAGE_BYTES) {
        let size = if offset == 0 { MAGIC_BYTES } else { PAGE_BYTES };
        let part = &mut page[..size.min((length - offset) as usize)];
        backend.read(offset, part)?;
        if part.iter().any(|byte| *byte != 0) {
            return Ok(());
        }
    }
    if length == 0 { Ok(()) } else { Ok(backend.set_len(0)?) }
}
