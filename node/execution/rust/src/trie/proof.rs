//! Merkle proofs in the format of `eth_getProof` (EIP-1186).

use alloy_primitives::B256;

use super::bucket;
use super::node::{Link, Node, references};
use super::ports::Value;
use super::rlp::{Reference, branch_rlp, child_index, extension_rlp, nibble};
use crate::error::Fault;

/// Returns the RLP of the nodes from the root towards `key`, whether or not the key
/// exists. Nodes that are inlined in their parent are not listed separately.
pub fn prove<V: Value>(
    root: Option<&Link<V>>,
    key: &B256,
) -> Result<Vec<Vec<u8>>, Fault> {
    let mut nodes = Vec::new();
    if let Some(root) = root {
        walk(root, key, 0, &mut nodes)?;
    }
    Ok(nodes)
}

fn walk<V: Value>(
    link: &Link<V>,
    key: &B256,
    depth: usize,
    nodes: &mut Vec<Vec<u8>>,
) -> Result<(), Fault> {
    let mut list = |rlp: Vec<u8>| {
        if nodes.is_empty() || rlp.len() >= 32 {
            nodes.push(rlp);
        }
    };
    match &link.node {
        Node::Page(page) => walk(&page.content()?, key, depth, nodes),
        Node::Bucket(bucket) => {
            bucket::walk(&bucket.slice, key, depth, &mut list);
            Ok(())
        }
        Node::Branch(branch) => {
            let head = &branch.header.header;
            let mut rlp = Vec::new();
            let children = references(head.mask, &branch.slice);
            branch_rlp(&children, &[], &mut rlp);
            if !head.prefix.is_empty() {
                let mut above = Vec::new();
                extension_rlp(&head.prefix, &Reference::of(&rlp), &mut above);
                list(above);
            }
            let mut parts = head.prefix.iter().enumerate();
            if !parts.all(|(at, part)| nibble(key, depth + at) == *part) {
                return Ok(());
            }
            list(rlp);
            let depth = depth + head.prefix.len();
            match child_index(head.mask, nibble(key, depth)) {
                Some(at) => walk(&branch.slice[at], key, depth + 1, nodes),
                None => Ok(()),
            }
        }
    }
}
