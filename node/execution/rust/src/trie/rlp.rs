//! Trie encodings: keys as nibbles, nodes as RLP, and node references.
//!
//! Source: yellow paper, appendices C and D.

use alloy_primitives::{B256, b256};

use super::ports::{Value, take};
use crate::error::Fault;
use crate::keccak;

/// The number of nibbles in a key.
pub const KEY_NIBBLES: usize = 64;
/// The root hash of an empty trie, which is the Keccak hash of the empty RLP string.
pub const EMPTY_ROOT: B256 =
    b256!("0x56e81f171bcc55a6ff8345e692c0f86e5b48e01b996cadc001622fb5e363b421");

/// A parent's reference to a node: the node's hash, or its RLP if shorter than 32
/// bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reference {
    len: u8,
    bytes: [u8; 32],
}

/// The special length that marks a reference whose hash is still being computed.
const AWAITED: u8 = 33;

impl Reference {
    /// The placeholder reference of a new node until `seal` hashes it.
    pub const NONE: Self = Self { len: 0, bytes: [0; 32] };

    pub fn of(rlp: &[u8]) -> Self {
        if rlp.len() >= 32 {
            return Self::hash(keccak::hash(rlp));
        }
        let mut bytes = [0; 32];
        bytes[..rlp.len()].copy_from_slice(rlp);
        Self { len: rlp.len() as u8, bytes }
    }

    pub fn hash(hash: B256) -> Self {
        Self { len: 32, bytes: hash.0 }
    }

    /// Creates a placeholder for the hash at index `number` in the current batch.
    pub fn awaiting(number: usize) -> Self {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
        Self { len: AWAITED, bytes }
    }

    /// Returns the index that was passed to `awaiting`, if this is such a placeholder.
    pub fn awaited(&self) -> Option<usize> {
        let number = self.bytes.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        number.filter(|_| self.len == AWAITED).map(|number| number as usize)
    }

    pub fn is_known(&self) -> bool {
        matches!(self.len, 1..=32)
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        if self.len == 32 {
            out.push(0xa0);
            // A copy of constant length is inlined, which avoids a call to memcpy.
            return out.extend_from_slice(&self.bytes);
        }
        out.extend_from_slice(&self.bytes[..self.len as usize]);
    }

    /// Returns the root hash of the trie that has this node as its root.
    pub fn root(&self) -> B256 {
        if self.len == 32 {
            return B256::new(self.bytes);
        }
        keccak::hash(&self.bytes[..self.len as usize])
    }

    /// Returns whether the node's RLP is embedded in its parent.
    pub fn is_inline(&self) -> bool {
        self.len < 32
    }

    pub fn write_disk(&self, out: &mut Vec<u8>) {
        out.push(self.len);
        out.extend_from_slice(&self.bytes[..self.len as usize]);
    }

    pub fn read_disk(from: &mut &[u8]) -> Result<Self, Fault> {
        let len = take(from, 1)?[0];
        if len > 32 {
            return Err(Fault::corrupt("a reference is longer than 32 bytes"));
        }
        let mut bytes = [0; 32];
        bytes[..len as usize].copy_from_slice(take(from, len as usize)?);
        Ok(Self { len, bytes })
    }
}

/// Returns the nibble at index `at` of a key.
pub fn nibble(key: &B256, at: usize) -> u8 {
    let byte = key[at / 2];
    if at.is_multiple_of(2) { byte >> 4 } else { byte & 15 }
}

/// Splits a key into nibbles.
pub fn unpack(key: &B256) -> [u8; KEY_NIBBLES] {
    std::array::from_fn(|at| nibble(key, at))
}

/// Returns the nibbles of a key in the range `from..to`.
pub fn nibbles(key: &B256, from: usize, to: usize) -> Vec<u8> {
    (from..to).map(|at| nibble(key, at)).collect()
}

/// Returns the index of a nibble's child among the children in `mask`.
pub fn child_index(mask: u16, nibble: u8) -> Option<usize> {
    let bit = 1u16 << nibble;
    (mask & bit != 0).then(|| (mask & (bit - 1)).count_ones() as usize)
}

/// Returns the nibbles of the children in `mask`, in ascending order.
pub fn present(mask: u16) -> impl ExactSizeIterator<Item = u8> {
    Present(mask)
}

struct Present(u16);

impl Iterator for Present {
    type Item = u8;

    fn next(&mut self) -> Option<u8> {
        let part = self.0.trailing_zeros() as u8;
        self.0 &= self.0.wrapping_sub(1);
        (part < 16).then_some(part)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.0.count_ones() as usize;
        (left, Some(left))
    }
}

impl ExactSizeIterator for Present {}

/// Appends the RLP of a leaf at `depth`.
pub fn leaf_rlp<V: Value>(key: &B256, value: &V, depth: usize, out: &mut Vec<u8>) {
    let start = begin_list(out);
    // This is `write_path` on whole bytes, since a leaf's path ends on a byte boundary.
    let rest = &key[depth.div_ceil(2)..];
    if !rest.is_empty() {
        out.push(0x81 + rest.len() as u8);
    }
    out.push(if depth.is_multiple_of(2) { 0x20 } else { 0x30 | nibble(key, depth) });
    out.extend_from_slice(rest);
    let value_start = begin_list(out);
    value.write_rlp(out);
    let first = out[value_start];
    if out.len() == value_start + 1 && first < 0x80 {
        out.truncate(value_start - HEAD_ROOM);
        out.push(first);
    } else {
        end_item(out, value_start, 0x80);
    }
    end_item(out, start, 0xc0);
}

/// A branch's child references, indexed by nibble.
pub type Children = [Option<Reference>; 16];

/// Appends the RLP of a branch, or of the extension above it if there is a prefix.
pub fn branch_rlp(children: &Children, prefix: &[u8], out: &mut Vec<u8>) {
    if !prefix.is_empty() {
        let mut inner = Vec::new();
        branch_rlp(children, &[], &mut inner);
        return extension_rlp(prefix, &Reference::of(&inner), out);
    }
    let start = begin_list(out);
    for child in children {
        match child {
            Some(reference) => reference.write(out),
            None => out.push(0x80),
        }
    }
    out.push(0x80);
    end_item(out, start, 0xc0);
}

/// Appends the RLP of an extension node.
pub fn extension_rlp(prefix: &[u8], below: &Reference, out: &mut Vec<u8>) {
    let start = begin_list(out);
    write_path(prefix.iter().copied(), false, out);
    below.write(out);
    end_item(out, start, 0xc0);
}

/// Bytes reserved for an RLP length prefix until the payload's length is known.
const HEAD_ROOM: usize = 3;

fn begin_list(out: &mut Vec<u8>) -> usize {
    out.extend_from_slice(&[0; HEAD_ROOM]);
    out.len()
}

/// Writes the length prefix of the payload at `start`, and removes unused reserved
/// bytes.
fn end_item(out: &mut Vec<u8>, start: usize, offset: u8) {
    let len = out.len() - start;
    let [high, low] = (len as u16).to_be_bytes();
    let head = match len {
        0..56 => &[offset + low][..],
        56..256 => &[offset + 56, low],
        _ => &[offset + 57, high, low],
    };
    let from = start - HEAD_ROOM;
    out[from..from + head.len()].copy_from_slice(head);
    if head.len() < HEAD_ROOM {
        out.copy_within(start.., from + head.len());
        out.truncate(from + head.len() + len);
    }
}

/// Appends a path in hex-prefix encoding (yellow paper, appendix C) as an RLP string.
pub fn write_path(
    path: impl ExactSizeIterator<Item = u8>,
    is_leaf: bool,
    out: &mut Vec<u8>,
) {
    let mut packed = [0u8; 33];
    let odd = path.len() % 2;
    let size = path.len() / 2 + 1;
    packed[0] = (u8::from(is_leaf) * 2 + odd as u8) << 4;
    for (at, part) in path.enumerate() {
        let position = at + 2 - odd;
        packed[position / 2] |=
            if position.is_multiple_of(2) { part << 4 } else { part };
    }
    if size > 1 || packed[0] >= 0x80 {
        out.push(0x80 + size as u8);
    }
    out.extend_from_slice(&packed[..size]);
}
