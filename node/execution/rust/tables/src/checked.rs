//! Checks every page that is read from the state file.
//!
//! redb stores a checksum for each page, but verifies it only during an integrity
//! check. A plain read trusts the page, and a later write would even give the damaged
//! bytes a new, valid checksum. So the file gets one integrity check when it is opened,
//! which reads every page in use. From then on, a checksum of each page that was read or
//! written stays in memory, and later reads must match it. That takes a megabyte of
//! memory per gigabyte of file, and adds nothing to the file's format.

use std::hash::{BuildHasher, Hasher};
use std::io::{self, Error, ErrorKind};
use std::num::NonZeroU32;
use std::ops::{Bound, Range};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use foldhash::quality::RandomState;
use redb::{BackendError, StorageBackend};

pub const PAGE_BYTES: usize = 4_096;

/// The checksums of a file's pages, and the first damage that they have revealed.
#[derive(Debug, Default)]
pub struct Checksums {
    /// The checksums by page number. A page has none while it is being written. Page 0
    /// never has one, because it holds the header, which each commit overwrites.
    pages: Mutex<Vec<Option<NonZeroU32>>>,
    hasher: RandomState,
    pub damage: OnceLock<String>,
}

impl Checksums {
    fn lock(&self) -> MutexGuard<'_, Vec<Option<NonZeroU32>>> {
        self.pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of(&self, page: &[u8]) -> NonZeroU32 {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(page);
        NonZeroU32::new(hasher.finish() as u32).unwrap_or(NonZeroU32::MIN)
    }

    /// Records damage, and returns it as an error.
    pub fn damaged(&self, what: String) -> Error {
        self.damage.get_or_init(|| what.clone());
        Error::new(ErrorKind::InvalidData, what)
    }

    fn mismatch(&self, number: usize) -> Error {
        self.damaged(format!("page {number} of its file does not match its checksum"))
    }

    /// Records a read beyond the end of the file as damage.
    fn note_truncation(&self, error: Error) -> Error {
        match error.kind() {
            ErrorKind::UnexpectedEof => self.damaged("its file is truncated".into()),
            _ => error,
        }
    }

    /// Compares the whole pages in `data` with their checksums. A page that has no
    /// checksum yet gets one.
    fn check_or_record(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let start = offset as usize;
        let first = start.div_ceil(PAGE_BYTES).max(1);
        let whole = data.get(first * PAGE_BYTES - start..).unwrap_or_default();
        for (number, page) in (first..).zip(whole.as_chunks::<PAGE_BYTES>().0) {
            let checksum = self.of(page);
            let mut pages = self.lock();
            if pages.len() <= number {
                pages.resize(number + 1, None);
            }
            if *pages[number].get_or_insert(checksum) != checksum {
                return Err(self.mismatch(number));
            }
        }
        Ok(())
    }

    fn forget(&self, offset: u64, length: usize) {
        let start = offset as usize;
        let mut pages = self.lock();
        let end = (start + length).div_ceil(PAGE_BYTES).min(pages.len());
        pages[(start / PAGE_BYTES).min(end)..end].fill(None);
    }

    /// Reads a range of pages with `read`, and checks those that have a checksum.
    /// Returns whether more pages follow.
    pub fn verify(
        &self,
        numbers: Range<usize>,
        read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<bool> {
        let mut page = [0; PAGE_BYTES];
        for number in numbers {
            // Holding the lock keeps a write of this page from starting.
            let pages = self.lock();
            let Some(known) = pages.get(number) else { return Ok(false) };
            if let Some(checksum) = known {
                read((number * PAGE_BYTES) as u64, &mut page)
                    .map_err(|error| self.note_truncation(error))?;
                if self.of(&page) != *checksum {
                    return Err(self.mismatch(number));
                }
            }
        }
        Ok(true)
    }
}

/// Storage that returns a page as it was written, or else an error.
#[derive(Debug)]
pub struct Checked<B> {
    pub inner: B,
    pub checksums: Arc<Checksums>,
}

impl<B: StorageBackend> StorageBackend for Checked<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let read = self.inner.read(offset, out);
        read.map_err(|error| self.checksums.note_truncation(error.into()))?;
        Ok(self.checksums.check_or_record(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.checksums.lock().truncate(len as usize / PAGE_BYTES);
        self.inner.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.checksums.forget(offset, data.len());
        self.inner.write(offset, data)?;
        Ok(self.checksums.check_or_record(offset, data)?)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.inner.close()
    }

    hand_on! {
        try_lock_range -> bool,
        try_lock_shared_range -> bool,
        lock_range -> (),
        lock_shared_range -> (),
        unlock_range -> (),
        query_lock_range -> bool
    }
}
