//! Looks up several keys in lockstep.
//!
//! A lookup in a large trie mostly waits for memory, once for each node on its path.
//! Descending with several keys together lets those waits overlap.

use alloy_primitives::B256;

use super::bucket;
use super::node::{Link, Node, step};
use super::ports::Value;

/// The current node and depth of each lookup, or `None` once its key is known to be
/// absent.
type Ways<'a, V, const N: usize> = [Option<(&'a Node<V>, usize)>; N];

/// Returns the value of each key, or `None` if a needed page is not in memory.
/// Prefetching does not load pages, because the values may never be used.
pub fn get_row<V: Value, const N: usize>(
    root: &Link<V>,
    keys: &[B256; N],
) -> Option<[Option<V>; N]> {
    let mut ways = descend([Some((&root.node, 0)); N], keys);
    let mut contents = [const { None }; N];
    for (content, way) in contents.iter_mut().zip(ways) {
        if let Some((Node::Page(page), depth)) = way {
            *content = Some((page.at_hand()?, depth));
        }
    }
    for (way, content) in ways.iter_mut().zip(&contents) {
        if let Some((link, depth)) = content {
            *way = Some((&link.node, *depth));
        }
    }
    let ways = descend(ways, keys);
    Some(std::array::from_fn(|at| match ways[at] {
        Some((Node::Bucket(bucket), depth)) => {
            bucket::find(&bucket.slice, &keys[at], depth).map(|leaf| leaf.value.clone())
        }
        _ => None,
    }))
}

/// Advances every lookup until it is no longer at a branch.
fn descend<'a, V: Value, const N: usize>(
    mut ways: Ways<'a, V, N>,
    keys: &[B256; N],
) -> Ways<'a, V, N> {
    let is_branch =
        |way: &Option<(&Node<V>, usize)>| matches!(way, Some((Node::Branch(_), _)));
    while ways.iter().any(is_branch) {
        for (way, key) in ways.iter_mut().zip(keys) {
            if let Some((Node::Branch(branch), depth)) = *way {
                *way = step(branch, key, depth);
            }
        }
    }
    ways
}
