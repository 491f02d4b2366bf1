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

/// Leaves of a page at most: what is loaded, evicted and written as one.
pub const PAGE_LEAVES: u32 = 320;

/// The head of a branch; the links to its children follow in the same allocation.
/// A prefix that is not empty stands for the extension node above the branch.
pub struct Head {
    pub mask: u16,
    pub prefix: Box<[u8]>,
}

/// A node, shared between all versions of the trie that contain it.
///
/// A sub-trie that fits a bucket is one, and no branch has fewer leaves than that: so a
/// set of leaves has one form.
pub enum Node<V: Value> {
    Bucket(Bucket<V>),
    Branch(ThinArc<Head, Link<V>>),
    Page(StdArc<Page<Link<V>>>),
}

/// A node and what its parent must know of it. It is kept beside the pointer, because
/// hashing a branch would otherwise fetch up to 16 nodes from all over the memory.
#[derive(Clone)]
pub struct Link<V: Value> {
    pub node: Node<V>,
    /// Leaves below and at the node.
    pub count: u32,
    /// The reference of the extension, where the node is a branch with a prefix.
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
    /// A bucket, not yet named.
    pub fn bucket(bucket: Bucket<V>) -> Self {
        let count = bucket.slice.len() as u32;
        Self { node: Node::Bucket(bucket), count, reference: Reference::NONE }
    }

    /// A branch from its children, not yet named.
    pub fn branch(prefix: Box<[u8]>, mask: u16, children: Vec<Self>) -> Self {
        let count = children.iter().map(|child| child.count).sum();
        let head = Head { mask, prefix };
        Self::from_parts(
            ThinArc::from_header_and_iter(head, children.into_iter()),
            count,
        )
    }

    /// The link to a branch, its leaves counted already.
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

    /// The value of a key.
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

    /// Keeps everything below in memory for as long as this version lives: called when
    /// the newest state drops it, so that the store may drop it too.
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

    /// Calls `visit` for each leaf in ascending order of keys; loads what is not here.
    pub fn for_each(
        &self,
        visit: &mut dyn FnMut(&B256, &V) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.for_buckets(&mut |leaves| {
            leaves.iter().try_for_each(|leaf| visit(&leaf.key, &leaf.value))
        })
    }

    /// Calls `visit` for each leaf from the key `start` on, in ascending order, until it
    /// returns false. Returns whether it reached the end. The node hangs at `depth`.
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

/// Where a key's way goes on below a branch that hangs at `depth`, if it does.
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

/// Fetches the reference counts of nodes that are about to be cloned. A locked increment
/// waits for its cache line and lets nothing pass; plain loads beforehand overlap, which
/// halves the time of an update of a large trie.
pub fn fetch_counts<V: Value>(links: &[Link<V>]) {
    let count = |link: &Link<V>| match &link.node {
        Node::Bucket(bucket) => ThinArc::strong_count(bucket),
        Node::Branch(branch) => ThinArc::strong_count(branch),
        Node::Page(page) => StdArc::strong_count(page),
    };
    std::hint::black_box(links.iter().map(count).fold(0, usize::wrapping_add));
}

/// The references of the children of a branch.
pub fn references<V: Value>(mask: u16, children: &[Link<V>]) -> Children {
    let mut all = [None; 16];
    for (part, child) in present(mask).zip(children) {
        all[usize::from(part)] = Some(child.reference);
    }
    all
}
