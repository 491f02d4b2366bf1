//! The on-disk records of a trie, and the record changes that a checkpoint writes.
//!
//! A page record lists its leaves in order, and a directory record lists its children.
//! Hashes inside a page are not stored: loading recomputes them, which also verifies
//! the record.
//!
//! Most pages only gain a few leaves at a time. While the new leaves are few, they are
//! written as a separate patch, which takes a tenth of the bytes when every page
//! changes a little.

use std::collections::BTreeSet;
use std::sync::Arc;

use alloy_primitives::B256;

use super::bucket::Entry;
use super::node::{Link, Node, PAGE_LEAVES, fetch_counts};
use super::page::{Base, Content, Page};
use super::ports::{Sink, Source, Space, Value, take};
use super::rlp::{KEY_NIBBLES, Reference, child_index, present};
use super::seal::seal;
use super::update::build;
use crate::error::Fault;

const PAGE: u8 = 1;
const DIRECTORY: u8 = 2;
/// A patch may hold at most one leaf per this many leaves in its page's record.
const PATCH_SHARE: u32 = 3;

/// Appends a link to a node: its kind, reference and leaf count.
pub fn write_link<V: Value>(link: &Link<V>, out: &mut Vec<u8>) {
    out.push(if matches!(link.node, Node::Branch(_)) { DIRECTORY } else { PAGE });
    link.reference.write_disk(out);
    out.extend_from_slice(&link.count.to_be_bytes());
}

/// Reads a link written by `write_link`. Directories load immediately, and pages on
/// demand.
pub fn read_link<V: Value>(
    space: &Space,
    path: &[u8],
    from: &mut &[u8],
) -> Result<Link<V>, Fault> {
    let kind = take(from, 1)?[0];
    let reference = Reference::read_disk(from)?;
    let count = read_u32(from)?;
    let key = space.key(path);
    match kind {
        PAGE => {
            let node = Node::Page(Page::stored(reference, count, key, &space.source));
            Ok(Link { node, count, reference })
        }
        DIRECTORY => {
            let link = read_directory(space, path, &space.source.load(&key)?)?;
            if link.reference != reference || link.count != count {
                return Err(Fault::corrupt("a directory has another hash"));
            }
            Ok(link)
        }
        _ => Err(Fault::corrupt("unknown kind of record")),
    }
}

fn read_u32(from: &mut &[u8]) -> Result<u32, Fault> {
    let bytes = take(from, 4)?;
    Ok(u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
}

fn read_directory<V: Value>(
    space: &Space,
    path: &[u8],
    mut record: &[u8],
) -> Result<Link<V>, Fault> {
    let from = &mut record;
    if take(from, 1)?[0] != DIRECTORY {
        return Err(Fault::corrupt("a directory is none"));
    }
    let prefix_len = take(from, 1)?[0] as usize;
    let prefix = take(from, prefix_len)?;
    let mask = take(from, 2)?;
    let mask = u16::from_be_bytes([mask[0], mask[1]]);
    let mut child_path = [path, prefix].concat();
    if child_path.len() >= KEY_NIBBLES || mask.count_ones() < 2 {
        return Err(Fault::corrupt("a directory has no form"));
    }
    let mut children = Vec::with_capacity(mask.count_ones() as usize);
    for part in present(mask) {
        child_path.push(part);
        children.push(read_link(space, &child_path, from)?);
        child_path.pop();
    }
    let mut link = Link::branch(prefix.into(), mask, children);
    seal(&mut link, path.len())?;
    Ok(link)
}

impl<V: Value> Content for Link<V> {
    const LEAF_BYTES: usize = V::LEAF_BYTES;
    const HAS_TRIE: bool = V::HAS_TRIE;

    fn reference(&self) -> Reference {
        self.reference
    }

    fn count(&self) -> u32 {
        self.count
    }

    fn load(
        key: &[u8],
        source: &Arc<dyn Source>,
        height: u32,
    ) -> Result<(Self, Base), Fault> {
        read_page(key, source, height)
    }

    /// Prefetches the children's reference counts. They are scattered in memory, so
    /// loading them together avoids a separate cache-miss stall for each.
    fn prepare_drop(&self) {
        if let Node::Branch(branch) = &self.node {
            fetch_counts(&branch.slice);
        }
    }
}

/// Reads a page's subtrie from the store.
fn read_page<V: Value>(
    key: &[u8],
    source: &Arc<dyn Source>,
    height: u32,
) -> Result<(Link<V>, Base), Fault> {
    let (owner, path) = Space::split(key);
    let space = Space::new(source.clone(), owner);
    let record = source.load(key)?;
    let Some((&PAGE, record)) = record.split_first() else {
        return Err(Fault::corrupt("a page record has the wrong type"));
    };
    let mut entries = Vec::with_capacity(PAGE_LEAVES as usize);
    read_leaves(path, record, source, height, &mut entries)?;
    let base = Base { height, count: entries.len() as u32 };
    if let Some(patch) = source.load_patch(key)? {
        read_leaves(path, &patch, source, height + 1, &mut entries)?;
        entries.sort_by_key(|entry| entry.key);
    }
    if !entries.is_sorted_by(|a, b| a.key < b.key)
        || entries.len() > PAGE_LEAVES as usize
    {
        return Err(Fault::corrupt("the leaves of a page have no order"));
    }
    let link = build(&space, path.len(), entries)?;
    Ok((link.ok_or_else(|| Fault::corrupt("an empty page"))?, base))
}

/// Appends to `entries` the leaves that `write_leaves` wrote for the page at `path`.
fn read_leaves<V: Value>(
    path: &[u8],
    mut record: &[u8],
    source: &Arc<dyn Source>,
    height: u32,
    entries: &mut Vec<Entry<V>>,
) -> Result<(), Fault> {
    let from = &mut record;
    let mut start = B256::ZERO;
    for (at, part) in path.iter().enumerate() {
        start[at / 2] |= if at.is_multiple_of(2) { part << 4 } else { *part };
    }
    let skip = path.len() / 2;
    while !from.is_empty() {
        let mut key = start;
        key[skip..].copy_from_slice(take(from, 32 - skip)?);
        let value = V::read_disk(&key, from, source)?;
        entries.push(Entry::new(key, value, height));
    }
    Ok(())
}

/// Writes a page's leaves, or only those newer than block `after`, and returns their
/// count.
fn write_leaves<V: Value>(
    path: &[u8],
    content: &Link<V>,
    after: Option<u32>,
    record: &mut Vec<u8>,
) -> Result<u32, Fault> {
    let skip = path.len() / 2;
    let mut count = 0;
    content.for_buckets(&mut |leaves| {
        for leaf in leaves.iter().filter(|leaf| Some(leaf.height) > after) {
            record.extend_from_slice(&leaf.key[skip..]);
            leaf.value.write_disk(record);
            count += 1;
        }
        Ok(())
    })?;
    Ok(count)
}

/// Writes and removes the records that differ between two versions of a trie.
pub fn write_changes<V: Value>(
    space: &Space,
    old: Option<&Link<V>>,
    new: Option<&Link<V>>,
    sink: &mut dyn Sink,
) -> Result<(), Fault> {
    Writer { space, sink }.differ(&mut Vec::new(), old, new)
}

struct Writer<'a> {
    space: &'a Space,
    sink: &'a mut dyn Sink,
}

impl Writer<'_> {
    fn differ<V: Value>(
        &mut self,
        path: &mut Vec<u8>,
        old: Option<&Link<V>>,
        new: Option<&Link<V>>,
    ) -> Result<(), Fault> {
        if let (Some(old), Some(new)) = (old, new)
            && old.is_same(new)
        {
            return Ok(());
        }
        match (old.map(|link| &link.node), new.map(|link| &link.node)) {
            (Some(Node::Branch(a)), Some(Node::Branch(b)))
                if a.header.header.prefix == b.header.header.prefix =>
            {
                let (a_head, b_head) = (&a.header.header, &b.header.header);
                self.put_directory(path, b_head.mask, &b_head.prefix, &b.slice)?;
                let length = path.len();
                path.extend_from_slice(&b_head.prefix);
                for part in 0..16 {
                    let child = |mask, slice: &[Link<V>]| {
                        child_index(mask, part).map(|at| slice[at].clone())
                    };
                    path.push(part);
                    let old = child(a_head.mask, &a.slice);
                    self.differ(
                        path,
                        old.as_ref(),
                        child(b_head.mask, &b.slice).as_ref(),
                    )?;
                    path.pop();
                }
                path.truncate(length);
                return Ok(());
            }
            (Some(Node::Page(old)), Some(Node::Page(new))) => {
                self.put_page(path, new, old.base.get())?;
            }
            _ => {
                let mut kept = BTreeSet::new();
                if let Some(new) = new {
                    self.put_all(path, new, &mut kept)?;
                }
                if let Some(old) = old {
                    self.remove_all(path, old, &kept)?;
                }
            }
        }
        if V::HAS_TRIE {
            self.differ_below(old, new)?;
        }
        Ok(())
    }

    fn put_directory<V: Value>(
        &mut self,
        path: &[u8],
        mask: u16,
        prefix: &[u8],
        children: &[Link<V>],
    ) -> Result<(), Fault> {
        let mut record = vec![DIRECTORY, prefix.len() as u8];
        record.extend_from_slice(prefix);
        record.extend_from_slice(&mask.to_be_bytes());
        for child in children {
            write_link(child, &mut record);
        }
        self.sink.put(&self.space.key(path), &record)
    }

    fn put_all<V: Value>(
        &mut self,
        path: &mut Vec<u8>,
        link: &Link<V>,
        kept: &mut BTreeSet<Box<[u8]>>,
    ) -> Result<(), Fault> {
        kept.insert(self.space.key(path));
        match &link.node {
            Node::Page(page) => self.put_page(path, page, None),
            Node::Bucket(_) => Err(Fault::new("a bucket outside a page")),
            Node::Branch(branch) => {
                let head = &branch.header.header;
                self.put_directory(path, head.mask, &head.prefix, &branch.slice)?;
                let length = path.len();
                path.extend_from_slice(&head.prefix);
                for (part, child) in present(head.mask).zip(&branch.slice) {
                    path.push(part);
                    self.put_all(path, child, kept)?;
                    path.pop();
                }
                path.truncate(length);
                Ok(())
            }
        }
    }

    /// Writes a page in full, or as a patch to the stored record of an older version.
    fn put_page<V: Value>(
        &mut self,
        path: &[u8],
        page: &Arc<Page<Link<V>>>,
        base: Option<&Base>,
    ) -> Result<(), Fault> {
        if page.is_saved() {
            return Ok(());
        }
        let content = page.content()?;
        self.sink.written(page.clone());
        let mut record = Vec::with_capacity(1 + page.count as usize * 56);
        if let Some(base) = base {
            let gained = write_leaves(path, &content, Some(base.height), &mut record)?;
            // The counts only add up if no leaf of the stored record was changed or
            // removed.
            let has_all = base.count + gained == page.count;
            if has_all && gained <= base.count / PATCH_SHARE {
                page.base.get_or_init(|| *base);
                return self.sink.put_patch(&page.key, &record);
            }
            record.clear();
        }
        record.push(PAGE);
        let count = write_leaves(path, &content, None, &mut record)?;
        page.base.get_or_init(|| Base { height: self.space.height, count });
        self.sink.put(&page.key, &record)
    }

    fn remove_all<V: Value>(
        &mut self,
        path: &mut Vec<u8>,
        link: &Link<V>,
        kept: &BTreeSet<Box<[u8]>>,
    ) -> Result<(), Fault> {
        let key = self.space.key(path);
        if !kept.contains(&key) {
            self.sink.remove(&key)?;
        }
        if let Node::Branch(branch) = &link.node {
            let head = &branch.header.header;
            let length = path.len();
            path.extend_from_slice(&head.prefix);
            for (part, child) in present(head.mask).zip(&branch.slice) {
                path.push(part);
                self.remove_all(path, child, kept)?;
                path.pop();
            }
            path.truncate(length);
        }
        Ok(())
    }

    /// Writes the changes in the storage tries that the leaves of this trie hold.
    fn differ_below<V: Value>(
        &mut self,
        old: Option<&Link<V>>,
        new: Option<&Link<V>>,
    ) -> Result<(), Fault> {
        let (old, new) = (leaves(old)?, leaves(new)?);
        let keys: BTreeSet<&B256> =
            old.iter().chain(&new).map(|(key, _)| key).collect();
        for key in keys {
            let find = |all: &[(B256, V)]| {
                let at = all.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
                Some(all[at].1.clone())
            };
            let space = Space { owner: Some(*key), ..self.space.clone() };
            V::write_below(
                find(&old).as_ref(),
                find(&new).as_ref(),
                &space,
                self.sink,
            )?;
        }
        Ok(())
    }
}

fn leaves<V: Value>(root: Option<&Link<V>>) -> Result<Vec<(B256, V)>, Fault> {
    let mut all = Vec::new();
    if let Some(link) = root {
        link.for_each(&mut |key, value| {
            all.push((*key, value.clone()));
            Ok(())
        })?;
    }
    Ok(all)
}
