//! Buckets, which store the leaves of a small subtrie in a single allocation.
//!
//! A subtrie of at most `BUCKET_LEAVES` leaves is not stored as nodes. Its leaves are
//! sorted and stored with their hashes, and its branches are derived from the keys. A
//! leaf then takes about 110 bytes instead of 250, and an update copies one block of
//! memory instead of visiting a dozen siblings.

use alloy_primitives::B256;
use triomphe::ThinArc;

use super::ports::{Change, Value};
use super::rlp::{
    Children, Reference, branch_rlp, extension_rlp, leaf_rlp, nibble, nibbles,
};

/// Maximum number of leaves in a bucket.
pub const BUCKET_LEAVES: usize = 24;

/// A leaf with its full key, its value, and the reference by which its parent points to
/// it.
#[derive(Clone, Copy)]
pub struct Entry<V> {
    pub key: B256,
    pub value: V,
    /// The number of the block that wrote this leaf.
    pub height: u32,
    pub reference: Reference,
    depth: u8,
}

impl<V> Entry<V> {
    pub fn new(key: B256, value: V, height: u32) -> Self {
        Self { key, value, height, reference: Reference::NONE, depth: 0 }
    }

    /// Returns the number of key nibbles that lie above the leaf.
    pub fn depth(&self) -> usize {
        self.depth.into()
    }

    /// Moves the leaf to another depth, which invalidates its reference.
    fn hang(&mut self, depth: usize) {
        if self.depth() != depth {
            self.depth = depth as u8;
            self.reference = Reference::NONE;
        }
    }
}

/// The header of a bucket; its entries follow in the same allocation.
pub struct Groups {
    /// The nibble and reference of each child of the top branch that has several
    /// leaves.
    pub references: Box<[(u8, Reference)]>,
}

pub type Bucket<V> = ThinArc<Groups, Entry<V>>;

/// Returns the index of the first nibble in which two keys differ.
pub fn fork_of(a: &B256, b: &B256) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let mut differences =
        words.map(|(a, b)| u64::from_be_bytes(*a) ^ u64::from_be_bytes(*b)).enumerate();
    let found = differences.find(|(_, bits)| *bits != 0);
    found.map_or(64, |(at, bits)| 16 * at + bits.leading_zeros() as usize / 4)
}

/// Finds a key's leaf in a bucket at `depth`.
///
/// Keys are hashes, so the next two nibbles predict the leaf's position. This touches
/// much less memory than a linear or binary search.
pub fn find<'a, V>(
    leaves: &'a [Entry<V>],
    key: &B256,
    depth: usize,
) -> Option<&'a Entry<V>> {
    let next =
        (depth..64).take(2).fold(0, |sum, at| sum << 4 | usize::from(nibble(key, at)));
    let mut at = leaves.len() * next / 256;
    while at > 0 && leaves[at - 1].key >= *key {
        at -= 1;
    }
    let found = leaves[at..].iter().find(|leaf| leaf.key >= *key);
    found.filter(|leaf| leaf.key == *key)
}

/// Applies a block's sorted changes to sorted leaves.
pub fn merge<V: Value>(
    mut old: &[Entry<V>],
    changes: &[Change<V>],
    height: u32,
) -> Vec<Entry<V>> {
    let mut merged = Vec::with_capacity(old.len() + changes.len());
    for (key, value) in changes {
        let before = old.iter().take_while(|leaf| leaf.key < *key).count();
        merged.extend_from_slice(&old[..before]);
        let is_there = old.get(before).is_some_and(|leaf| leaf.key == *key);
        old = &old[before + usize::from(is_there)..];
        merged.extend(value.clone().map(|value| Entry::new(*key, value, height)));
    }
    merged.extend_from_slice(old);
    merged
}

/// An old bucket whose branch references can be reused where no change affects them.
pub struct Reuse<'a, V: Value> {
    bucket: &'a Bucket<V>,
    changes: &'a [Change<V>],
}

impl<'a, V: Value> Reuse<'a, V> {
    pub fn of(bucket: &'a Bucket<V>, changes: &'a [Change<V>]) -> Self {
        Self { bucket, changes }
    }

    /// Returns the old reference of the child at nibble `part`, if that child is
    /// unchanged.
    fn child(&self, fork: usize, part: u8) -> Option<Reference> {
        let (first, last) = (self.bucket.slice.first()?, self.bucket.slice.last()?);
        let is_touched =
            || self.changes.iter().any(|(key, _)| nibble(key, fork) == part);
        if fork_of(&first.key, &last.key) != fork || is_touched() {
            return None;
        }
        let known = self.bucket.header.header.references.iter();
        known.clone().find(|(at, _)| *at == part).map(|(_, reference)| *reference)
    }
}

/// Creates an unhashed bucket at `depth` from sorted leaves.
pub fn make<V: Value>(
    mut leaves: Vec<Entry<V>>,
    depth: usize,
    reuse: Option<&Reuse<'_, V>>,
) -> Bucket<V> {
    let mut above = depth;
    for at in 0..leaves.len() {
        let next = leaves.get(at + 1);
        let below = next.map_or(depth, |next| fork_of(&leaves[at].key, &next.key) + 1);
        leaves[at].hang(above.max(below));
        above = below;
    }
    let head = Groups { references: several(&leaves, reuse) };
    ThinArc::from_header_and_iter(head, leaves.into_iter())
}

/// Lists the top branch's children that have several leaves, reusing unchanged
/// references.
fn several<V: Value>(
    leaves: &[Entry<V>],
    reuse: Option<&Reuse<'_, V>>,
) -> Box<[(u8, Reference)]> {
    let [first, .., last] = leaves else {
        return Box::default();
    };
    let fork = fork_of(&first.key, &last.key);
    let several = || groups(leaves, fork).filter(|group| group.len() > 1);
    let mut references = Vec::with_capacity(several().count());
    references.extend(several().map(|group| {
        let part = nibble(&group[0].key, fork);
        let known = reuse.and_then(|reuse| reuse.child(fork, part));
        (part, known.unwrap_or(Reference::NONE))
    }));
    references.into_boxed_slice()
}

/// Returns the child references of the branch at nibble index `fork`. `refer` computes
/// the reference of each child that has several leaves.
pub fn children_of<V: Value>(
    leaves: &[Entry<V>],
    fork: usize,
    mut refer: impl FnMut(&[Entry<V>]) -> Reference,
) -> Children {
    let mut children = [None; 16];
    for group in groups(leaves, fork) {
        let reference = match group {
            [only] => only.reference,
            several => refer(several),
        };
        children[usize::from(nibble(&group[0].key, fork))] = Some(reference);
    }
    children
}

/// Appends the RLP of the node at `depth` that spans several hashed leaves.
pub fn fork_rlp<V: Value>(leaves: &[Entry<V>], depth: usize, out: &mut Vec<u8>) {
    if let [first, .., last] = leaves {
        let fork = fork_of(&first.key, &last.key);
        let children = children_of(leaves, fork, |group| refer(group, fork + 1));
        branch_rlp(&children, &nibbles(&first.key, depth, fork), out);
    }
}

fn refer<V: Value>(leaves: &[Entry<V>], depth: usize) -> Reference {
    let mut rlp = Vec::new();
    fork_rlp(leaves, depth, &mut rlp);
    Reference::of(&rlp)
}

/// Groups leaves by the nibble at index `fork` of their keys.
pub fn groups<V>(
    leaves: &[Entry<V>],
    fork: usize,
) -> impl Iterator<Item = &[Entry<V>]> {
    leaves.chunk_by(move |a, b| nibble(&a.key, fork) == nibble(&b.key, fork))
}

/// Passes `list` the RLP of each node on the path to a key in a bucket at `depth`.
pub fn walk<V: Value>(
    entries: &[Entry<V>],
    key: &B256,
    depth: usize,
    list: &mut dyn FnMut(Vec<u8>),
) {
    let mut rlp = Vec::new();
    let (first, last) = match entries {
        [] => return,
        [only] => {
            leaf_rlp(&only.key, &only.value, depth, &mut rlp);
            list(rlp);
            return;
        }
        [first, .., last] => (first, last),
    };
    let fork = fork_of(&first.key, &last.key);
    let children = children_of(entries, fork, |group| refer(group, fork + 1));
    branch_rlp(&children, &[], &mut rlp);
    if fork > depth {
        let prefix = nibbles(&first.key, depth, fork);
        let mut above = Vec::new();
        extension_rlp(&prefix, &Reference::of(&rlp), &mut above);
        list(above);
        if fork_of(&first.key, key) < fork {
            return;
        }
    }
    list(rlp);
    let part = nibble(key, fork);
    if let Some(group) =
        groups(entries, fork).find(|group| nibble(&group[0].key, fork) == part)
    {
        walk(group, key, fork + 1, list);
    }
}
