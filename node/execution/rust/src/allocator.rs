//! The global allocator for the Rust code.
//!
//! mimalloc replaces the C library's allocator because every block allocates and frees
//! thousands of small nodes on several threads. By default it returns freed memory to
//! the system after a second. A busy node needs that memory again immediately and would
//! spend 15 % of its CPU time on page faults, so the delay is raised to a minute.

use libmimalloc_sys::{mi_option_purge_delay, mi_option_set};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const KEPT_MS: i64 = 60_000;

/// Raises mimalloc's purge delay. This is called once at startup.
#[allow(unsafe_code)]
pub fn keep_freed_memory() {
    // SAFETY: sets one of mimalloc's own options to a number; any value is valid.
    unsafe { mi_option_set(mi_option_purge_delay, KEPT_MS) };
}
