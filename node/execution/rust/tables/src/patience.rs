//! A full disk is waited for: redb takes no write again after one that failed.
//!
//! The thread that writes a checkpoint stands still until there is room, reads and commits
//! go on. Opening does not wait, so that a node says why it does not start; nor does
//! closing.

use std::io::{Error, ErrorKind, Result};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use redb::{BackendError, StorageBackend};

const RETRY: Duration = Duration::from_millis(500);

/// Methods about a range of the file, handed on as they are.
macro_rules! hand_on {
    ($($name:ident -> $answer:ty),*) => {
        $(fn $name(
            &self,
            start: Bound<u64>,
            end: Bound<u64>,
        ) -> std::result::Result<$answer, BackendError> {
            self.inner.$name(start, end)
        })*
    };
}

/// Storage whose writes wait while the disk is full.
#[derive(Debug)]
pub struct Patient<B> {
    inner: B,
    /// Whether to wait at present.
    waits: Arc<AtomicBool>,
}

impl<B> Patient<B> {
    pub fn new(inner: B, waits: Arc<AtomicBool>) -> Self {
        Self { inner, waits }
    }

    fn until_room<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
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

fn is_full(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

impl<B: StorageBackend> StorageBackend for Patient<B> {
    fn len(&self) -> Result<u64> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        self.inner.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.until_room(|| self.inner.set_len(len))
    }

    fn sync_data(&self) -> Result<()> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.until_room(|| self.inner.write(offset, data))
    }

    fn close(&self) -> Result<()> {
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
