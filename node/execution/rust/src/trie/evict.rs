//! Evicts the least recently used pages when memory runs short.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::node::{Link, Node};
use super::ports::{ErasedPage, Meter, Value};
use crate::error::Fault;

/// Collects a trie's in-memory pages, listing storage pages before their accounts'
/// pages.
pub fn collect<V: Value>(
    root: &Link<V>,
    pages: &mut Vec<Arc<dyn ErasedPage>>,
) -> Result<(), Fault> {
    match &root.node {
        Node::Bucket(_) => Ok(()),
        Node::Branch(branch) => {
            branch.slice.iter().try_for_each(|child| collect(child, pages))
        }
        Node::Page(page) => {
            let Some(content) = page.resident() else {
                return Ok(());
            };
            let mut is_small = true;
            if V::HAS_TRIE {
                content.for_each(&mut |_, value| {
                    is_small &= value.pages_below(pages)?;
                    Ok(())
                })?;
            }
            // Only a discarded block can have superseded a page of the latest state, so
            // undo that.
            page.restore();
            if is_small {
                pages.push(page.clone());
            }
            Ok(())
        }
    }
}

/// Evicts pages, least recently used first, until they take at most `target_bytes`.
pub fn give_up(
    mut pages: Vec<Arc<dyn ErasedPage>>,
    meter: &Meter,
    target_bytes: usize,
) {
    pages.sort_by_key(|page| page.used());
    for page in pages {
        if meter.resident_bytes.load(Ordering::Relaxed) <= target_bytes {
            return;
        }
        page.evict();
    }
}
