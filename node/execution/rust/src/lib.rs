//! chandlery's native executor: revm over an incremental Merkle-Patricia trie.
//!
//! `node/execution/executor.py` defines the interface, which exchanges bytes and takes
//! one call per block.
//!
//! The modules are layered, and each depends only on those listed before it:
//!
//! ```text
//! allocator error json simd keccak parallel phases
//! signers rawtx receipts
//! trie state remote genesis history store saver snapshot
//! database limit budget watch observed overflow evm continuation machine changes tx
//! overlay block header version propose archive window engine dev
//! view trace scratch brief statetest
//! ```
//!
//! The rows are utilities; transaction decoding and receipt JSON; the state trie and its
//! checkpoints; the EVM and transaction checks; block execution for nodes and dev chains;
//! and read-only calls.
//!
//! The `tables` crate manages the state file, and `border` has the Python bindings.

#![deny(unsafe_code)]

pub mod allocator;
pub mod archive;
pub mod block;
mod brief;
mod budget;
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
mod observed;
mod overflow;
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
