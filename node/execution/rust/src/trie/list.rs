//! Computes the trie root of a list, such as a block's transactions or receipts.
//!
//! The keys are the RLP-encoded indices, so no key is a prefix of another. Hashing the
//! leaves is nearly all of the work, and is done in one batch.
//! Source: yellow paper, 4.3.2.

use alloy_primitives::B256;
use alloy_rlp::{Encodable, Header};

use super::rlp::{EMPTY_ROOT, Reference, branch_rlp, write_path};
use crate::keccak::hash_all;

/// An RLP-encoded index as left-aligned nibbles, with the number of nibbles.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    bits: u64,
    len: usize,
}

impl Key {
    fn of(position: usize) -> Self {
        let mut bytes = [0; 8];
        let rlp = alloy_rlp::encode_fixed_size(&(position as u32));
        bytes[..rlp.len()].copy_from_slice(&rlp);
        Self { bits: u64::from_be_bytes(bytes), len: 2 * rlp.len() }
    }

    fn nibble(&self, at: usize) -> u8 {
        (self.bits >> (60 - 4 * at)) as u8 & 15
    }

    /// Returns the index of the first nibble in which two keys differ.
    fn fork(&self, other: &Self) -> usize {
        (self.bits ^ other.bits).leading_zeros() as usize / 4
    }
}

/// Returns the trie root of a list.
pub fn list_root<T: AsRef<[u8]>>(items: &[T]) -> B256 {
    let mut keys: Vec<(Key, usize)> =
        (0..items.len()).map(|position| (Key::of(position), position)).collect();
    keys.sort_unstable();
    let mut above = 0;
    let leaf = |(at, (key, position)): (usize, &(Key, usize))| {
        let below = keys.get(at + 1).map_or(0, |(next, _)| key.fork(next) + 1);
        let depth = std::mem::replace(&mut above, below).max(below);
        leaf_rlp(key, items[*position].as_ref(), depth)
    };
    let leaves: Vec<Vec<u8>> = keys.iter().enumerate().map(leaf).collect();
    let name = |(rlp, hash): (&Vec<u8>, B256)| match rlp.len() {
        0..32 => Reference::of(rlp),
        _ => Reference::hash(hash),
    };
    let names = leaves.iter().zip(hash_all(&leaves)).map(name);
    let named: Vec<(Key, Reference)> =
        keys.iter().map(|(key, _)| *key).zip(names).collect();
    if named.is_empty() { EMPTY_ROOT } else { refer(&named, 0).root() }
}

fn leaf_rlp(key: &Key, value: &[u8], depth: usize) -> Vec<u8> {
    let mut path = Vec::with_capacity(8);
    write_path((depth..key.len).map(|at| key.nibble(at)), true, &mut path);
    let payload_length = path.len() + value.length();
    let mut rlp = Vec::with_capacity(payload_length + 5);
    Header { list: true, payload_length }.encode(&mut rlp);
    rlp.append(&mut path);
    value.encode(&mut rlp);
    rlp
}

fn refer(leaves: &[(Key, Reference)], depth: usize) -> Reference {
    let ((first, name), (last, _)) = (&leaves[0], &leaves[leaves.len() - 1]);
    if leaves.len() == 1 {
        return *name;
    }
    let fork = first.fork(last);
    let mut children = [None; 16];
    for group in leaves.chunk_by(|(a, _), (b, _)| a.nibble(fork) == b.nibble(fork)) {
        let part = group[0].0.nibble(fork);
        children[usize::from(part)] = Some(refer(group, fork + 1));
    }
    let prefix: Vec<u8> = (depth..fork).map(|at| first.nibble(at)).collect();
    let mut rlp = Vec::new();
    branch_rlp(&children, &prefix, &mut rlp);
    Reference::of(&rlp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_any_length_has_the_root_of_the_oracle() {
        let item = |at: usize| vec![at as u8 | 1; [1, 30, 33, 200, 900][at % 5]];
        let all: Vec<Vec<u8>> = (0..70_000).map(item).collect();
        for count in (0..300).chain([4_095, 4_097, 65_537, 70_000]) {
            let expected = alloy_trie::root::ordered_trie_root_encoded(&all[..count]);
            assert_eq!(list_root(&all[..count]), expected, "{count} items");
        }
        let long = [vec![7; 70_000], vec![8; 1 << 20]];
        assert_eq!(
            list_root(&long),
            alloy_trie::root::ordered_trie_root_encoded(&long)
        );
    }
}
