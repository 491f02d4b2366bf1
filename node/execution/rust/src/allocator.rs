//! The global allocator for the Rust code.
//!
//! mimalloc replaces the C library's allocator because every block allocates and frees
//! thousands of small nodes on several threads. By default it returns freed memory to
//! the system after a second. A busy node needs that memory again immediately and would
//! spend 15 % of its CPU time on page faults, so the delay is raised to a minute.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The index of `mi_option_purge_delay`, which the bindings do not export.
const PURGE_DELAY: i32 = 15;
const KEPT_MS: i64 = 60_000;

/// Raises mimalloc's purge delay. This is called once at startup.
#[allow(unsafe_code)]
pub fn keep_freed_memory() {
    // SAFETY: sets one of mimalloc's own options to a number; any value is valid.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, KEPT_MS) };
}

#[cfg(test)]
#[test]
#[allow(unsafe_code)]
fn the_option_is_the_purge_delay() {
    // SAFETY: reads one of mimalloc's own options.
    let found = || unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) };
    // No other option has this default, so the check confirms the index.
    assert!([1_000, KEPT_MS].contains(&found()));
    keep_freed_memory();
    assert_eq!(found(), KEPT_MS);
}
