//! Applies a batch of changes to produce a new version that shares all unchanged nodes.
//!
//! A single pass from the root visits only the nodes that the sorted changes touch, and
//! creates each new node once, children first; `seal` then hashes them. The cost is
//! proportional to the changes, and the old version stays intact.

use alloy_primitives::B256;
use triomphe::ThinArc;

use super::bucket::{self, BUCKET_LEAVES, Entry, Reuse, fork_of};
use super::node::{Head, Link, Node, PAGE_LEAVES, fetch_counts};
use super::page::Page;
use super::ports::{Change, Space, Value};
use super::rlp::{child_index, nibble, nibbles, present, unpack};
use super::seal::seal;
use crate::error::Fault;
use crate::parallel;

/// With at least this many changes, each child of a branch is updated separately, on
/// the thread pool if there is one, and is hashed while its nodes are still in the CPU
/// cache.
const APART_CHANGES: usize = 256;

type Made<V> = Result<Option<Link<V>>, Fault>;

/// Returns the trie after `changes`, which must be sorted by key and have no
/// duplicates.
pub fn update<V: Value>(
    space: &Space,
    root: Option<&Link<V>>,
    changes: &[Change<V>],
) -> Made<V> {
    if changes.is_empty() {
        return Ok(root.cloned());
    }
    debug_assert!(changes.is_sorted_by(|a, b| a.0 < b.0));
    let made = descend(space, root, 0, changes)?;
    sealed(made.map(|link| to_page(space, link, &[])), 0)
}

/// Builds a trie at `depth` from sorted leaves, without pages if it fits in one page.
pub fn build<V: Value>(space: &Space, depth: usize, leaves: Vec<Entry<V>>) -> Made<V> {
    sealed(grow(space, depth, leaves)?, depth)
}

fn sealed<V: Value>(mut made: Option<Link<V>>, depth: usize) -> Made<V> {
    made.iter_mut().try_for_each(|link| seal(link, depth))?;
    Ok(made)
}

fn grow<V: Value>(space: &Space, depth: usize, leaves: Vec<Entry<V>>) -> Made<V> {
    if leaves.len() <= BUCKET_LEAVES {
        return Ok((!leaves.is_empty())
            .then(|| Link::bucket(bucket::make(leaves, depth, None))));
    }
    let first = leaves[0].key;
    let fork = fork_of(&first, &leaves[leaves.len() - 1].key);
    let mut children = Vec::with_capacity(16);
    for group in bucket::groups(&leaves, fork) {
        let part = nibble(&group[0].key, fork);
        let child = grow(space, fork + 1, group.to_vec())?;
        children.extend(child.map(|child| (part, child)));
    }
    assemble(space, &nibbles(&first, 0, fork), depth, children)
}

fn descend<V: Value>(
    space: &Space,
    link: Option<&Link<V>>,
    depth: usize,
    changes: &[Change<V>],
) -> Made<V> {
    if changes.is_empty() {
        return Ok(link.cloned());
    }
    match link.map(|link| &link.node) {
        None => grow(space, depth, bucket::merge(&[], changes, space.height)),
        Some(Node::Bucket(old)) => {
            let leaves = bucket::merge(&old.slice, changes, space.height);
            if leaves.is_empty() || leaves.len() > BUCKET_LEAVES {
                return grow(space, depth, leaves);
            }
            let made = bucket::make(leaves, depth, Some(&Reuse::of(old, changes)));
            Ok(Some(Link::bucket(made)))
        }
        Some(Node::Page(page)) => {
            let content = page.content()?;
            page.supersede(changes.len(), space);
            descend(space, Some(&content), depth, changes)
        }
        Some(Node::Branch(branch)) => {
            let made = descend_branch(space, branch, depth, changes)?;
            Ok(made.unwrap_or_else(|| link.cloned()))
        }
    }
}

/// Applies changes below a branch, or returns `None` if no change affects it.
fn descend_branch<V: Value>(
    space: &Space,
    branch: &ThinArc<Head, Link<V>>,
    depth: usize,
    changes: &[Change<V>],
) -> Result<Option<Option<Link<V>>>, Fault> {
    let (head, children) = (&branch.header.header, &branch.slice);
    let shared = shared_prefix(&head.prefix, depth, changes);
    let changes = within(&head.prefix[..shared], depth, changes);
    let Some((key, _)) = changes.first() else {
        return Ok(None);
    };
    let fork = depth + shared;
    let path = &unpack(key)[..fork];
    if shared < head.prefix.len() {
        // A new key diverges from the extension, so a new branch is inserted above this
        // one.
        let rest = head.prefix[shared + 1..].into();
        let lower = Link::branch(rest, head.mask, children.to_vec());
        let fork_of = (1 << head.prefix[shared], std::slice::from_ref(&lower));
        let made = each_changed(space, fork_of, fork, changes)?;
        return rejoin(space, path, depth, fork_of, made).map(Some);
    }
    let made = each_changed(space, (head.mask, children), fork, changes)?;
    replace(space, path, depth, branch, made).map(Some)
}

/// Returns the number of nibbles of an extension that all inserted keys share.
fn shared_prefix<V>(prefix: &[u8], depth: usize, changes: &[Change<V>]) -> usize {
    let common = |key: &B256| {
        let matches = |at: &usize| nibble(key, depth + at) == prefix[*at];
        (0..prefix.len()).take_while(matches).count()
    };
    let inserted = changes.iter().filter(|(_, value)| value.is_some());
    inserted.map(|(key, _)| common(key)).min().unwrap_or(prefix.len())
}

/// Returns the changes under a prefix. Any others only remove keys that do not exist.
fn within<'a, V>(
    prefix: &[u8],
    depth: usize,
    changes: &'a [Change<V>],
) -> &'a [Change<V>] {
    let order = |key: &B256| {
        let mut parts =
            (0..prefix.len()).map(|at| nibble(key, depth + at).cmp(&prefix[at]));
        parts.find(|part| part.is_ne()).unwrap_or(std::cmp::Ordering::Equal)
    };
    let from = changes.partition_point(|(key, _)| order(key).is_lt());
    let to = changes.partition_point(|(key, _)| order(key).is_le());
    &changes[from..to]
}

type Children<V> = Vec<(u8, Link<V>)>;
/// The new versions of the children that the changes affected.
type Changed<V> = Vec<(u8, Option<Link<V>>)>;

fn each_changed<V: Value>(
    space: &Space,
    (mask, children): (u16, &[Link<V>]),
    fork: usize,
    changes: &[Change<V>],
) -> Result<Changed<V>, Fault> {
    fetch_counts(children);
    let is_apart = changes.len() >= APART_CHANGES;
    let one = |(part, group): (u8, &[Change<V>])| {
        let child = child_index(mask, part).map(|at| &children[at]);
        let made = descend(space, child, fork + 1, group)?;
        Ok((part, if is_apart { sealed(made, fork + 1)? } else { made }))
    };
    if space.parallel && is_apart {
        let groups: Vec<_> = groups(changes, fork).collect();
        return parallel::each(&groups, &|group| one(*group)).into_iter().collect();
    }
    groups(changes, fork).map(one).collect()
}

/// Returns the branch with some children replaced. Its shape rarely changes, so the
/// other children are usually copied directly into the new node.
fn replace<V: Value>(
    space: &Space,
    path: &[u8],
    depth: usize,
    branch: &ThinArc<Head, Link<V>>,
    mut made: Changed<V>,
) -> Made<V> {
    let (head, children) = (&branch.header.header, &branch.slice);
    let (mut mask, mut before, mut after) = (head.mask, 0, 0);
    for (part, child) in &made {
        before += child_index(head.mask, *part).map_or(0, |at| children[at].count);
        after += child.as_ref().map_or(0, |child| child.count);
        if child.is_none() {
            mask &= !(1 << part);
        }
    }
    for (part, child) in &made {
        mask |= u16::from(child.is_some()) << part;
    }
    let old_count: u32 = children.iter().map(|child| child.count).sum();
    let count = old_count - before + after;
    let was_directory = old_count > PAGE_LEAVES;
    let is_form_kept = mask.count_ones() >= 2
        && count > BUCKET_LEAVES as u32
        && was_directory == (count > PAGE_LEAVES);
    if !is_form_kept {
        return rejoin(space, path, depth, (head.mask, children), made);
    }
    if was_directory {
        for (part, child) in &mut made {
            let paged = |link| to_page(space, link, &[path, &[*part]].concat());
            *child = child.take().map(paged);
        }
    }
    let links = present(mask).map(|part| {
        let new = made.iter_mut().find(|(at, _)| *at == part);
        new.and_then(|(_, child)| child.take()).unwrap_or_else(|| {
            let at = child_index(head.mask, part).unwrap_or_default();
            children[at].clone()
        })
    });
    let head = Head { mask, prefix: path[depth..].into() };
    Ok(Some(Link::from_parts(ThinArc::from_header_and_iter(head, links), count)))
}

/// Rebuilds a node, whose shape may change, after some of its children were replaced.
fn rejoin<V: Value>(
    space: &Space,
    path: &[u8],
    depth: usize,
    (mask, children): (u16, &[Link<V>]),
    made: Changed<V>,
) -> Made<V> {
    let mut all: Vec<(u8, Option<Link<V>>)> = made;
    for (part, child) in present(mask).zip(children) {
        if all.iter().all(|(at, _)| *at != part) {
            all.push((part, Some(child.clone())));
        }
    }
    all.sort_unstable_by_key(|(part, _)| *part);
    let kept = all.into_iter().filter_map(|(part, child)| Some((part, child?)));
    assemble(space, path, depth, kept.collect())
}

/// Builds the canonical node for a set of children.
///
/// `path` leads from the root to the branching point, and `depth` is the node's depth.
/// The nibbles between the two form its extension.
fn assemble<V: Value>(
    space: &Space,
    path: &[u8],
    depth: usize,
    mut children: Children<V>,
) -> Made<V> {
    let prefix = &path[depth..];
    if children.len() <= 1 {
        return children
            .pop()
            .map(|child| collapse(space, prefix, depth, child))
            .transpose();
    }
    let count: u32 = children.iter().map(|(_, child)| child.count).sum();
    if count <= BUCKET_LEAVES as u32 {
        let mut leaves = Vec::with_capacity(count as usize);
        for (_, child) in &children {
            gather(space, child, &mut leaves)?;
        }
        return Ok(Some(Link::bucket(bucket::make(leaves, depth, None))));
    }
    let mut mask = 0;
    let mut links = Vec::with_capacity(children.len());
    for (part, child) in children {
        mask |= 1 << part;
        links.push(if count <= PAGE_LEAVES {
            absorb(space, child)?
        } else if matches!(child.node, Node::Page(_)) {
            child
        } else {
            to_page(space, child, &[path, &[part]].concat())
        });
    }
    Ok(Some(Link::branch(prefix.into(), mask, links)))
}

/// Replaces a branch that has only one child with that child.
fn collapse<V: Value>(
    space: &Space,
    prefix: &[u8],
    depth: usize,
    (part, child): (u8, Link<V>),
) -> Result<Link<V>, Fault> {
    let child = absorb(space, child)?;
    Ok(match child.node {
        Node::Branch(branch) => {
            let head = &branch.header.header;
            let longer = [prefix, &[part], &head.prefix].concat();
            Link::branch(longer.into(), head.mask, branch.slice.to_vec())
        }
        Node::Bucket(bucket) => {
            Link::bucket(bucket::make(bucket.slice.to_vec(), depth, None))
        }
        Node::Page(_) => return Err(Fault::new("a page inside a page")),
    })
}

/// Appends all leaves under a node.
fn gather<V: Value>(
    space: &Space,
    link: &Link<V>,
    leaves: &mut Vec<Entry<V>>,
) -> Result<(), Fault> {
    match &link.node {
        Node::Bucket(bucket) => {
            leaves.extend_from_slice(&bucket.slice);
            Ok(())
        }
        Node::Page(_) => gather(space, &absorb(space, link.clone())?, leaves),
        Node::Branch(branch) => {
            branch.slice.iter().try_for_each(|child| gather(space, child, leaves))
        }
    }
}

/// Unwraps a page that is being merged into another. Other nodes are returned
/// unchanged.
fn absorb<V: Value>(space: &Space, link: Link<V>) -> Result<Link<V>, Fault> {
    let Node::Page(page) = &link.node else {
        return Ok(link);
    };
    let content = page.content()?;
    page.supersede(1, space);
    Ok(content)
}

/// Wraps a subtrie in a page if it fits and is not a page already.
fn to_page<V: Value>(space: &Space, link: Link<V>, path: &[u8]) -> Link<V> {
    if link.count > PAGE_LEAVES || matches!(link.node, Node::Page(_)) {
        return link;
    }
    let (count, reference) = (link.count, link.reference);
    Link { node: Node::Page(Page::new(space, path, link)), count, reference }
}

/// Groups consecutive items by the nibble at index `at` of their keys.
fn groups<T>(
    items: &[(B256, T)],
    at: usize,
) -> impl Iterator<Item = (u8, &[(B256, T)])> {
    items
        .chunk_by(move |a, b| nibble(&a.0, at) == nibble(&b.0, at))
        .map(move |group| (nibble(&group[0].0, at), group))
}
