//! A persistent, incrementally updated implementation of Ethereum's secure
//! Merkle-Patricia trie.
//!
//! Each version is an immutable tree of shared nodes. A block's changes produce a new
//! version in time proportional to their number (`update`). A version stays readable as
//! long as its root is held, and dropping the root frees the nodes that are not shared.
//! Discarding a block is therefore cheap, a view is just a root, and the window of
//! recent states is a queue of roots.
//!
//! The executor needs concurrent versions and eviction of cold nodes, which the
//! libraries below do not offer. They were measured on one thread, adding 5,000 leaves
//! per block to 1 million. kona-mpt 0.3 took 415 us and 518 bytes per leaf (its `blind`
//! discards hashed nodes). ethrex-trie 31 took 8-12 us without its node store, 18-19 us
//! with it, and 780 bytes. alloy-trie only builds roots from sorted leaves, and serves
//! as the test oracle.
//!
//! Keys are 32-byte hashes, so branches hold no values and no key is a prefix of
//! another. For transactions and receipts, only the root is computed (`list`).
//! Source: yellow paper, appendix D.

mod bucket;
pub mod disk;
pub mod evict;
pub mod list;
pub mod node;
mod page;
mod ports;
pub mod proof;
mod rlp;
pub mod row;
mod seal;
mod update;

pub use node::{Link, Node};
pub use ports::{
    Change, ErasedPage, Meter, Replaced, Sink, Source, Space, Value, take,
};
pub use rlp::EMPTY_ROOT;
pub use update::update;

#[cfg(test)]
mod tests;

/// Returns the root hash of a trie version.
pub fn root_hash<V: Value>(root: Option<&Link<V>>) -> alloy_primitives::B256 {
    root.map_or(EMPTY_ROOT, |link| link.reference.root())
}
