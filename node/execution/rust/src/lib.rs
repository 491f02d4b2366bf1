//! The fast executor of chandlery: revm over an incremental Merkle-Patricia trie.
//!
//! The contract is `node/execution/executor.py`: bytes in, bytes out, one call a block.
//!
//! Modules, from the bottom. Each needs only those before it, and none that need it:
//!
//! ```text
//! allocator error json simd keccak parallel phases
//! signers rawtx receipts
//! trie state remote genesis history store saver snapshot
//! database limit watch evm continuation machine changes tx overlay
//! block header version propose archive window engine dev
//! view trace scratch brief statetest
//! ```
//!
//! That is: tools; senders of transactions, receipts as JSON; the state, a persistent trie
//! with checkpoints in a file; the EVM over a state, and what it wants of transactions;
//! executed blocks, committed, pending and past, on a node and on a dev chain; reads.
//!
//! Beside it, `tables` keeps the file of states, and `border` is the one to Python.

#![deny(unsafe_code)]

pub mod allocator;
pub mod archive;
pub mod block;
mod brief;
pub mod changes;
pub mod continuation;
pub mod database;
pub mod dev;
pub mod engine;
pub mod error;
pub mod evm;
pub mod genesis;
pub mod header;
pub mod history;
mod json;
pub mod keccak;
pub mod limit;
pub mod machine;
pub mod overlay;
mod parallel;
pub mod phases;
pub mod propose;
pub mod rawtx;
pub mod receipts;
pub mod remote;
pub mod saver;
pub mod scratch;
pub mod signers;
pub mod simd;
pub mod snapshot;
pub mod state;
pub mod statetest;
pub mod store;
pub mod trace;
pub mod trie;
pub mod tx;
pub mod version;
pub mod view;
pub mod watch;
pub mod window;
