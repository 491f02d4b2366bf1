//! Retries writes while the disk is full, because redb refuses all writes after one
//! fails.
//!
//! The checkpoint thread blocks until there is space, while reads and commits continue.
//! Opening does not wait, so that a node can report why it cannot start. Closing does
//! not wait either.

use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use redb::{BackendError, StorageBackend};

const RETRY: Duration = Duration::from_millis(500);

/// Defines file range methods that delegate to the inner backend.
macro_rules! hand_on {
    ($($name:ident -> $answer:ty),*) => {
        $(fn $name(
            &self,
            start: Bound<u64>,
            end: Bound<u64>,
        ) -> Result<$answer, BackendError> {
            self.inner.$name(start, end)
        })*
    };
}

/// Storage whose writes wait while the disk is full.
#[derive(Debug)]
pub struct Patient<B> {
    inner: B,
    /// Whether writes currently wait for free space.
    waits: Arc<AtomicBool>,
}

impl<B> Patient<B> {
    pub fn new(inner: B, waits: Arc<AtomicBool>) -> Self {
        Self { inner, waits }
    }

    fn until_room<T>(
        &self,
        attempt: impl Fn() -> Result<T, BackendError>,
    ) -> Result<T, BackendError> {
        loop {
            match attempt() {
                Err(error) if is_full(&error) && self.waits.load(Ordering::Relaxed) => {
                    sleep(RETRY);
                }
                done => return done,
            }
        }
    }
}

fn is_full(error: &BackendError) -> bool {
    matches!(error, BackendError::Io(e) if matches!(e.kind(), StorageFull | QuotaExceeded))
}

impl<B: StorageBackend> StorageBackend for Patient<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.until_room(|| self.inner.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.until_room(|| self.inner.write(offset, data))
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
