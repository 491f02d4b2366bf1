//! How the trie names its nodes: keys as nibbles, RLP, and the references made of both.
//!
//! Source: yellow paper, appendices C and D.

use alloy_primitives::{B256, b256};

use super::ports::{Value, take};
use crate::error::Fault;
use crate::keccak;

/// Nibbles of a key.
pub const KEY_NIBBLES: usize = 64;
/// keccak of the RLP of nothing: the root of an empty trie.
pub const EMPTY_ROOT: B256 =
    b256!("0x56e81f171bcc55a6ff8345e692c0f86e5b48e01b996cadc001622fb5e363b421");

/// How a parent names a node: its hash, or its RLP if that is below 32 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reference {
    len: u8,
    bytes: [u8; 32],
}

/// The length of a reference that stands for a hash under way.
const AWAITED: u8 = 33;

impl Reference {
    /// The reference of a new node, until `seal` makes it.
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

    /// Stands for the hash with a number among those that are being made.
    pub fn awaiting(number: usize) -> Self {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&(number as u64).to_le_bytes());
        Self { len: AWAITED, bytes }
    }

    /// The number given to `awaiting`.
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
            // A length that the compiler knows needs no call.
            return out.extend_from_slice(&self.bytes);
        }
        out.extend_from_slice(&self.bytes[..self.len as usize]);
    }

    /// The root hash of a trie whose topmost node this is.
    pub fn root(&self) -> B256 {
        if self.len == 32 {
            return B256::new(self.bytes);
        }
        keccak::hash(&self.bytes[..self.len as usize])
    }

    /// Whether the parent holds the node's RLP itself.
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

/// The nibble of a key at a position.
pub fn nibble(key: &B256, at: usize) -> u8 {
    let byte = key[at / 2];
    if at.is_multiple_of(2) { byte >> 4 } else { byte & 15 }
}

/// All nibbles of a key.
pub fn unpack(key: &B256) -> [u8; KEY_NIBBLES] {
    std::array::from_fn(|at| nibble(key, at))
}

/// The nibbles of a key from a position up to another.
pub fn nibbles(key: &B256, from: usize, to: usize) -> Vec<u8> {
    (from..to).map(|at| nibble(key, at)).collect()
}

/// Where the child of a nibble is among the children present.
pub fn child_index(mask: u16, nibble: u8) -> Option<usize> {
    let bit = 1u16 << nibble;
    (mask & bit != 0).then(|| (mask & (bit - 1)).count_ones() as usize)
}

/// The nibbles of the children present, ascending.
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

/// The RLP of a leaf that hangs at `depth`.
pub fn leaf_rlp<V: Value>(key: &B256, value: &V, depth: usize, out: &mut Vec<u8>) {
    let start = begin_list(out);
    // As `write_path`, by whole bytes: a key's nibbles end with one.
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

/// How a branch names its children, by nibble.
pub type Children = [Option<Reference>; 16];

/// The RLP of a branch, or of the extension above it if there is a prefix.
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

/// The RLP of an extension.
pub fn extension_rlp(prefix: &[u8], below: &Reference, out: &mut Vec<u8>) {
    let start = begin_list(out);
    write_path(prefix.iter().copied(), false, out);
    below.write(out);
    end_item(out, start, 0xc0);
}

/// Bytes kept free before a payload until its length is known.
const HEAD_ROOM: usize = 3;

fn begin_list(out: &mut Vec<u8>) -> usize {
    out.extend_from_slice(&[0; HEAD_ROOM]);
    out.len()
}

/// Writes the head of the payload that begins at `start`, and closes the gap.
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

/// Hex-prefix encoding (yellow paper, appendix C) as an RLP string.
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
