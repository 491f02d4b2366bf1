//! Nodes of the trie: immutable and shared once `seal` has hashed them.

use std::cmp::Ordering;
use std::sync::Arc as StdArc;

use alloy_primitives::B256;
use triomphe::ThinArc;

use super::bucket::{self, Bucket, Entry};
use super::page::Page;
use super::ports::Value;
use super::rlp::{Children, Reference, child_index, nibble, present};
use crate::error::Fault;

/// Maximum number of leaves in a page, which is the unit of loading, eviction and
/// writing.
pub const PAGE_LEAVES: u32 = 320;

/// The header of a branch; the links to its children follow in the same allocation. A
/// nonempty prefix represents an extension node above the branch.
pub struct Head {
    pub mask: u16,
    pub prefix: Box<[u8]>,
}

/// A node, shared between all versions of the trie that contain it.
///
/// Every subtrie that fits in a bucket is stored as one, so each set of leaves has
/// exactly one representation.
pub enum Node<V: Value> {
    Bucket(Bucket<V>),
    Branch(ThinArc<Head, Link<V>>),
    Page(StdArc<Page<Link<V>>>),
}

/// A pointer to a node, with its leaf count and reference. Storing these in the parent
/// lets a branch be hashed without loading up to 16 scattered child nodes.
#[derive(Clone)]
pub struct Link<V: Value> {
    pub node: Node<V>,
    /// The number of leaves in this subtrie.
    pub count: u32,
    /// The node's reference, or that of its extension if it is a branch with a prefix.
    pub reference: Reference,
}

impl<V: Value> Clone for Node<V> {
    fn clone(&self) -> Self {
        match self {
            Self::Bucket(bucket) => Self::Bucket(bucket.clone()),
            Self::Branch(branch) => Self::Branch(branch.clone()),
            Self::Page(page) => Self::Page(page.clone()),
        }
    }
}

impl<V: Value> Link<V> {
    /// Creates an unhashed link to a bucket.
    pub fn bucket(bucket: Bucket<V>) -> Self {
        let count = bucket.slice.len() as u32;
        Self { node: Node::Bucket(bucket), count, reference: Reference::NONE }
    }

    /// Creates an unhashed branch from its children.
    pub fn branch(prefix: Box<[u8]>, mask: u16, children: Vec<Self>) -> Self {
        let count = children.iter().map(|child| child.count).sum();
        let head = Head { mask, prefix };
        Self::from_parts(
            ThinArc::from_header_and_iter(head, children.into_iter()),
            count,
        )
    }

    /// Creates an unhashed link to a branch whose leaf count is known.
    pub fn from_parts(branch: ThinArc<Head, Self>, count: u32) -> Self {
        Self { node: Node::Branch(branch), count, reference: Reference::NONE }
    }

    pub fn is_same(&self, other: &Self) -> bool {
        match (&self.node, &other.node) {
            (Node::Bucket(a), Node::Bucket(b)) => {
                std::ptr::eq(&raw const a.header.header, &raw const b.header.header)
            }
            (Node::Branch(a), Node::Branch(b)) => {
                std::ptr::eq(&raw const a.header.header, &raw const b.header.header)
            }
            (Node::Page(a), Node::Page(b)) => StdArc::ptr_eq(a, b),
            _ => false,
        }
    }

    /// Looks up the value of a key.
    pub fn get(&self, key: &B256) -> Result<Option<V>, Fault> {
        self.get_at(key, 0)
    }

    fn get_at(&self, key: &B256, depth: usize) -> Result<Option<V>, Fault> {
        let mut way = Some((&self.node, depth));
        while let Some((node, depth)) = way {
            match node {
                Node::Bucket(bucket) => {
                    let found = bucket::find(&bucket.slice, key, depth);
                    return Ok(found.map(|entry| entry.value.clone()));
                }
                Node::Page(page) => {
                    return page.read(|content| content.get_at(key, depth))?;
                }
                Node::Branch(branch) => way = step(branch, key, depth),
            }
        }
        Ok(None)
    }

    /// Loads this subtrie and keeps it in memory while this version lives. This is
    /// called when the latest state drops the subtrie, because the store may then
    /// delete it.
    pub fn pin(&self) -> Result<(), Fault> {
        match &self.node {
            Node::Bucket(_) => Ok(()),
            Node::Page(page) => {
                page.content()?;
                page.keep(page.count as usize);
                Ok(())
            }
            Node::Branch(branch) => branch.slice.iter().try_for_each(Self::pin),
        }
    }

    /// Calls `visit` for each leaf in ascending key order, loading pages as needed.
    pub fn for_each(
        &self,
        visit: &mut dyn FnMut(&B256, &V) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.for_buckets(&mut |leaves| {
            leaves.iter().try_for_each(|leaf| visit(&leaf.key, &leaf.value))
        })
    }

    /// Calls `visit` for each leaf from key `start` in ascending order, until it
    /// returns false. Returns whether all leaves were visited. `depth` is this node's
    /// depth.
    pub fn visit_from(
        &self,
        start: &B256,
        depth: usize,
        visit: &mut dyn FnMut(&B256, &V) -> Result<bool, Fault>,
    ) -> Result<bool, Fault> {
        match &self.node {
            Node::Page(page) => return page.content()?.visit_from(start, depth, visit),
            Node::Bucket(bucket) => {
                for leaf in bucket.slice.iter().filter(|leaf| leaf.key >= *start) {
                    if !visit(&leaf.key, &leaf.value)? {
                        return Ok(false);
                    }
                }
            }
            Node::Branch(branch) => {
                let head = &branch.header.header;
                let below = depth + head.prefix.len() + 1;
                for (part, child) in present(head.mask).zip(&branch.slice) {
                    let path = head.prefix.iter().copied().chain([part]);
                    let start =
                        match path.cmp((depth..below).map(|at| nibble(start, at))) {
                            Ordering::Less => continue,
                            Ordering::Equal => start,
                            Ordering::Greater => &B256::ZERO,
                        };
                    if !child.visit_from(start, below, visit)? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Calls `visit` for the leaves of each bucket, as `for_each` does.
    pub fn for_buckets(
        &self,
        visit: &mut dyn FnMut(&[Entry<V>]) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        match &self.node {
            Node::Bucket(bucket) => visit(&bucket.slice),
            Node::Page(page) => page.content()?.for_buckets(visit),
            Node::Branch(branch) => {
                branch.slice.iter().try_for_each(|child| child.for_buckets(visit))
            }
        }
    }
}

/// Returns the child, and its depth, to which a key leads from a branch at `depth`.
pub fn step<'a, V: Value>(
    branch: &'a ThinArc<Head, Link<V>>,
    key: &B256,
    mut depth: usize,
) -> Option<(&'a Node<V>, usize)> {
    let head = &branch.header.header;
    for part in &head.prefix {
        if nibble(key, depth) != *part {
            return None;
        }
        depth += 1;
    }
    let at = child_index(head.mask, nibble(key, depth))?;
    Some((&branch.slice[at].node, depth + 1))
}

/// Prefetches the reference counts of nodes that are about to be cloned. Atomic
/// increments stall on each cache miss, whereas plain loads overlap. This halves the
/// time to update a large trie.
pub fn fetch_counts<V: Value>(links: &[Link<V>]) {
    let count = |link: &Link<V>| match &link.node {
        Node::Bucket(bucket) => ThinArc::strong_count(bucket),
        Node::Branch(branch) => ThinArc::strong_count(branch),
        Node::Page(page) => StdArc::strong_count(page),
    };
    std::hint::black_box(links.iter().map(count).fold(0, usize::wrapping_add));
}

/// Returns a branch's child references, indexed by nibble.
pub fn references<V: Value>(mask: u16, children: &[Link<V>]) -> Children {
    let mut all = [None; 16];
    for (part, child) in present(mask).zip(children) {
        all[usize::from(part)] = Some(child.reference);
    }
    all
}
