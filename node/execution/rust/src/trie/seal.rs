//! Hashes new nodes in batches, from the leaves upwards.
//!
//! `update` creates nodes without references. Each round queues all nodes whose
//! children are hashed, and the next round stores the results. Batching pays because
//! Keccak hashes four inputs in less than twice the time of one (`crate::keccak`).

use std::sync::Arc as StdArc;

use alloy_primitives::B256;
use triomphe::Arc;

use super::bucket::{Entry, children_of, fork_of, fork_rlp};
use super::node::{Link, Node, references};
use super::ports::Value;
use super::rlp::{Reference, branch_rlp, leaf_rlp, nibbles};
use crate::error::Fault;
use crate::keccak::hash_all;

/// Initial size of the RLP buffer, which is enough for a typical round.
const USUAL_BYTES: usize = 16 << 10;

/// Hashes every new node under `link`, which is at `depth`. They must not be shared
/// yet.
pub fn seal<V: Value>(link: &mut Link<V>, depth: usize) -> Result<(), Fault> {
    let mut batch = Batch { rlp: Vec::with_capacity(USUAL_BYTES), ..Batch::default() };
    while !batch.name(link, depth)? {
        batch.hash();
    }
    Ok(())
}

fn shared() -> Fault {
    Fault::new("a node without a hash is shared")
}

/// The RLP of the nodes queued in this round, and the hashes from the previous round.
#[derive(Default)]
struct Batch {
    rlp: Vec<u8>,
    ends: Vec<usize>,
    hashes: Vec<B256>,
}

impl Batch {
    fn hash(&mut self) {
        let mut rest = &self.rlp[..];
        let mut start = 0;
        let next = |end: &usize| {
            let (item, after) = rest.split_at(end - start);
            (rest, start) = (after, *end);
            item
        };
        let items: Vec<&[u8]> = self.ends.iter().map(next).collect();
        self.hashes = hash_all(&items);
        self.rlp.clear();
        self.ends.clear();
    }

    /// Queues a node's RLP for hashing and returns a placeholder, or inlines RLP that
    /// is short.
    fn ask(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Reference {
        let start = self.rlp.len();
        write(&mut self.rlp);
        if self.rlp.len() - start < 32 {
            let reference = Reference::of(&self.rlp[start..]);
            self.rlp.truncate(start);
            return reference;
        }
        self.ends.push(self.rlp.len());
        Reference::awaiting(self.ends.len() - 1)
    }

    /// Replaces a placeholder with its hash, and returns whether the reference is now
    /// known.
    fn settle(&self, reference: &mut Reference) -> bool {
        if let Some(number) = reference.awaited() {
            *reference = Reference::hash(self.hashes[number]);
        }
        reference.is_known()
    }

    /// Advances a node by one round, and returns whether its reference is now known.
    fn name<V: Value>(
        &mut self,
        link: &mut Link<V>,
        depth: usize,
    ) -> Result<bool, Fault> {
        if link.reference.is_known() {
            return Ok(true);
        }
        if let Node::Page(page) = &mut link.node {
            let page = StdArc::get_mut(page).ok_or_else(shared)?;
            link.reference =
                page.name(|content| self.name(content, depth).map(|_| ()))?;
        } else if !self.settle(&mut link.reference) {
            link.reference = self.refer(&mut link.node, depth)?;
        }
        Ok(link.reference.is_known())
    }

    /// Queues a node for hashing if all of its children have references.
    fn refer<V: Value>(
        &mut self,
        node: &mut Node<V>,
        depth: usize,
    ) -> Result<Reference, Fault> {
        match node {
            Node::Page(_) => Err(shared()),
            Node::Branch(branch) => branch.with_arc_mut(|branch| {
                let branch = Arc::get_mut(branch).ok_or_else(shared)?;
                let below = depth + branch.header().prefix.len() + 1;
                let mut is_ready = true;
                for child in branch.slice_mut() {
                    is_ready &= self.name(child, below)?;
                }
                if !is_ready {
                    return Ok(Reference::NONE);
                }
                let head = branch.header();
                let children = references(head.mask, branch.slice());
                Ok(self.ask(|rlp| branch_rlp(&children, &head.prefix, rlp)))
            }),
            Node::Bucket(bucket) => bucket.with_arc_mut(|bucket| {
                let bucket = Arc::get_mut(bucket).ok_or_else(shared)?;
                let mut is_ready = true;
                for leaf in bucket.slice_mut() {
                    if !self.settle(&mut leaf.reference) {
                        let write = |rlp: &mut _| {
                            leaf_rlp(&leaf.key, &leaf.value, leaf.depth(), rlp)
                        };
                        leaf.reference = self.ask(write);
                        is_ready &= leaf.reference.is_known();
                    }
                }
                if !is_ready {
                    return Ok(Reference::NONE);
                }
                let mut several = std::mem::take(&mut bucket.header_mut().references);
                let reference = self.refer_leaves(bucket.slice(), &mut several, depth);
                bucket.header_mut().references = several;
                Ok(reference)
            }),
        }
    }

    /// Computes the reference of the node above hashed leaves. `several` lists its
    /// children that have more than one leaf.
    fn refer_leaves<V: Value>(
        &mut self,
        leaves: &[Entry<V>],
        several: &mut [(u8, Reference)],
        depth: usize,
    ) -> Reference {
        let [first, .., last] = leaves else {
            return leaves
                .first()
                .map_or(Reference::of(&[0x80]), |only| only.reference);
        };
        let fork = fork_of(&first.key, &last.key);
        let mut is_ready = true;
        let mut several = several.iter_mut();
        let children = children_of(leaves, fork, |group| {
            let Some((_, reference)) = several.next() else { return Reference::NONE };
            if !self.settle(reference) {
                *reference = self.ask(|rlp| fork_rlp(group, fork + 1, rlp));
                is_ready &= reference.is_known();
            }
            *reference
        });
        if !is_ready {
            return Reference::NONE;
        }
        let prefix = nibbles(&first.key, depth, fork);
        self.ask(|rlp| branch_rlp(&children, &prefix, rlp))
    }
}
