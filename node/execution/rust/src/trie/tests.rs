//! Checks roots against alloy-trie and the public test vectors, and pages against a
//! store.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use alloy_primitives::{B256, Bytes, U256, keccak256};
use alloy_trie::nodes::LeafNode;
use alloy_trie::proof::verify_proof;
use alloy_trie::{HashBuilder, Nibbles};

use super::disk::{read_link, write_changes, write_link};
use super::proof::prove;
use super::rlp::{KEY_NIBBLES, leaf_rlp};
use super::row::get_row;
use super::{
    Change, EMPTY_ROOT, ErasedPage, Link, Meter, Node, Sink, Source, Space, root_hash,
    update,
};
use crate::error::Fault;
use crate::state::Slot;

/// A store in memory.
#[derive(Default)]
pub struct Memory {
    records: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    patches: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    meter: Meter,
}

impl Source for Memory {
    fn load(&self, key: &[u8]) -> Result<Vec<u8>, Fault> {
        let records = self.records.lock().unwrap();
        records.get(key).cloned().ok_or_else(|| Fault::corrupt("a record is missing"))
    }

    fn load_patch(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        Ok(self.patches.lock().unwrap().get(key).cloned())
    }

    fn meter(&self) -> &Meter {
        &self.meter
    }
}

struct Writing<'a>(&'a Memory, Vec<Arc<dyn ErasedPage>>);

impl Sink for Writing<'_> {
    fn put(&mut self, key: &[u8], record: &[u8]) -> Result<(), Fault> {
        self.0.records.lock().unwrap().insert(key.into(), record.into());
        self.0.patches.lock().unwrap().remove(key);
        Ok(())
    }

    fn put_patch(&mut self, key: &[u8], patch: &[u8]) -> Result<(), Fault> {
        assert!(self.0.records.lock().unwrap().contains_key(key));
        self.0.patches.lock().unwrap().insert(key.into(), patch.into());
        Ok(())
    }

    fn remove(&mut self, key: &[u8]) -> Result<(), Fault> {
        let gone = self.0.records.lock().unwrap().remove(key);
        assert!(gone.is_some(), "removed what was not there");
        self.0.patches.lock().unwrap().remove(key);
        Ok(())
    }

    fn written(&mut self, page: Arc<dyn ErasedPage>) {
        self.1.push(page);
    }
}

struct Bench {
    memory: Arc<Memory>,
    space: Space,
    seed: u64,
    model: BTreeMap<B256, U256>,
}

impl Bench {
    fn new(parallel: bool) -> Self {
        let memory = Arc::new(Memory::default());
        let source: Arc<dyn Source> = memory.clone();
        let space = Space { parallel, ..Space::new(source, Some(B256::ZERO)) };
        Self { memory, space, seed: 7, model: BTreeMap::new() }
    }

    fn random(&mut self) -> u64 {
        self.seed ^= self.seed << 13;
        self.seed ^= self.seed >> 7;
        self.seed ^= self.seed << 17;
        self.seed
    }

    /// Returns a random key that is uniform, shares a prefix, or differs only near its
    /// end.
    fn key(&mut self) -> B256 {
        let number = self.random();
        let mut key = keccak256((number % 5000).to_be_bytes());
        match number % 5 {
            0 => key[..5].fill(0xab),
            1 => {
                key.fill(0x11);
                key[31] = number as u8;
            }
            2 => {
                key[..29].fill(0x22);
            }
            _ => {}
        }
        key
    }

    fn changes(&mut self, count: usize) -> Vec<Change<Slot>> {
        let mut changes = BTreeMap::new();
        for _ in 0..count {
            let known = self.model.keys().next().copied();
            let value = match self.random() % 8 {
                0..3 => U256::ZERO,
                3 => U256::from(self.random() % 100),
                _ => U256::from(self.random()) << (self.random() % 150),
            };
            let key = match known {
                Some(known) if self.random().is_multiple_of(6) => known,
                _ => self.key(),
            };
            changes.insert(key, value);
        }
        for (key, value) in &changes {
            if value.is_zero() {
                self.model.remove(key);
            } else {
                self.model.insert(*key, *value);
            }
        }
        let slot = |value: U256| (!value.is_zero()).then_some(Slot::new(value));
        changes.into_iter().map(|(key, value)| (key, slot(value))).collect()
    }

    fn step(&mut self, root: Option<&Link<Slot>>, count: usize) -> Option<Link<Slot>> {
        let changes = self.changes(count);
        self.space.height += 1;
        let made = update(&self.space, root, &changes).unwrap();
        assert_eq!(root_hash(made.as_ref()), expected_root(&self.model));
        assert_eq!(
            made.as_ref().map_or(0, |link| link.count) as usize,
            self.model.len()
        );
        made
    }

    fn save(&self, old: Option<&Link<Slot>>, new: Option<&Link<Slot>>) {
        let mut sink = Writing(&self.memory, Vec::new());
        write_changes(&self.space, old, new, &mut sink).unwrap();
        for page in sink.1 {
            page.mark_saved();
        }
    }

    fn reopen(&self, node: &Link<Slot>) -> Link<Slot> {
        let mut link = Vec::new();
        write_link(node, &mut link);
        read_link(&self.space, &[], &mut &link[..]).unwrap()
    }
}

fn expected_root(model: &BTreeMap<B256, U256>) -> B256 {
    let mut builder = HashBuilder::default();
    for (key, value) in model {
        builder.add_leaf(Nibbles::unpack(key), &alloy_rlp::encode(value));
    }
    builder.root()
}

fn all(node: &Link<Slot>) -> BTreeMap<B256, U256> {
    let mut found = BTreeMap::new();
    node.for_each(&mut |key, slot| {
        found.insert(*key, slot.word());
        Ok(())
    })
    .unwrap();
    found
}

fn evict(node: &Link<Slot>) -> usize {
    match &node.node {
        Node::Bucket(_) => 0,
        Node::Page(page) => usize::from(page.evict()),
        Node::Branch(branch) => branch.slice.iter().map(evict).sum(),
    }
}

#[test]
fn every_batch_gives_the_root_of_a_trie_built_from_nothing() {
    for parallel in [false, true] {
        let mut bench = Bench::new(parallel);
        let mut root = None;
        for round in 0..120 {
            root = bench.step(root.as_ref(), [1, 7, 40, 600][round % 4]);
        }
        let removals: Vec<_> = bench.model.keys().map(|key| (*key, None)).collect();
        let (half, _) = removals.split_at(removals.len() / 2);
        let less = update(&bench.space, root.as_ref(), half).unwrap();
        bench.model = bench.model.split_off(&removals[half.len()].0);
        assert_eq!(root_hash(less.as_ref()), expected_root(&bench.model));
        let none = update(&bench.space, root.as_ref(), &removals).unwrap();
        assert!(none.is_none());
        assert_eq!(root_hash(none.as_ref()), EMPTY_ROOT);
    }
}

#[test]
fn a_leaf_has_the_rlp_of_the_oracle_at_any_depth() {
    let key = keccak256("key");
    for depth in 0..=KEY_NIBBLES {
        for word in [U256::ONE, U256::from(0x80), U256::MAX] {
            let mut ours = vec![7];
            leaf_rlp(&key, &Slot::new(word), depth, &mut ours);
            let path = Nibbles::unpack(key).slice(depth..);
            let theirs = LeafNode::new(path, alloy_rlp::encode(word));
            assert_eq!(ours[1..], alloy_rlp::encode(theirs), "at depth {depth}");
        }
    }
}

#[test]
fn removing_what_is_not_there_changes_nothing() {
    let mut bench = Bench::new(false);
    let root = bench.step(None, 900);
    let key = |at: u8| B256::right_padding_from(&[at, at, at]);
    let absent: Vec<_> = (1..40).map(|at| (key(at), None)).collect();
    let same = update(&bench.space, root.as_ref(), &absent).unwrap();
    assert_eq!(root_hash(same.as_ref()), root_hash(root.as_ref()));
}

#[test]
fn an_older_version_stays_whole() {
    let mut bench = Bench::new(false);
    let first = bench.step(None, 2_000).unwrap();
    let before = bench.model.clone();
    bench.step(Some(&first), 2_000);
    assert_eq!(all(&first), before);
}

#[test]
fn saved_pages_give_way_and_come_back() {
    let mut bench = Bench::new(false);
    let mut root = None;
    for round in 0..40 {
        let old = root.clone();
        for _ in 0..3 {
            root = bench.step(root.as_ref(), [3, 50, 900][round % 3]);
        }
        bench.save(old.as_ref(), root.as_ref());
        if let Some(root) = &root {
            assert!(evict(root) > 0 || bench.model.is_empty());
            assert_eq!(all(&bench.reopen(root)), bench.model);
        }
    }
    assert!(bench.memory.meter.loads.load(std::sync::atomic::Ordering::Relaxed) > 0);
}

/// Applies and saves a block that sets or removes numbered leaves.
fn saved_block(
    bench: &mut Bench,
    old: Option<&Link<Slot>>,
    changes: impl Iterator<Item = (u64, Option<u64>)>,
) -> Link<Slot> {
    bench.space.height += 1;
    let slot = |word| Slot::new(U256::from(word));
    let change = |(key, word): (u64, Option<u64>)| {
        (keccak256(key.to_be_bytes()), word.map(slot))
    };
    let mut changes: Vec<Change<Slot>> = changes.map(change).collect();
    changes.sort_unstable_by_key(|(key, _)| *key);
    let new = update(&bench.space, old, &changes).unwrap().unwrap();
    bench.save(old, Some(&new));
    let expected = all(&new);
    assert_eq!(evict(&new), 1);
    assert_eq!(all(&new), expected);
    assert_eq!(all(&bench.reopen(&new)), expected);
    new
}

#[test]
fn a_page_that_only_gains_a_few_leaves_is_patched() {
    let set = |range: std::ops::Range<u64>| range.map(|key| (key, Some(key + 1)));
    let whole_ones: [Vec<(u64, Option<u64>)>; 4] = [
        vec![(1, Some(9))],
        vec![(1, None)],
        vec![(1, None), (110, Some(9))],
        set(110..150).collect(),
    ];
    for whole in whole_ones {
        let mut bench = Bench::new(false);
        let patch_bytes = |bench: &Bench| {
            bench.memory.patches.lock().unwrap().values().map(Vec::len).sum::<usize>()
        };
        let first = saved_block(&mut bench, None, set(0..100));
        let record = bench.memory.records.lock().unwrap().clone();
        assert_eq!(patch_bytes(&bench), 0);
        let second = saved_block(&mut bench, Some(&first), set(100..105));
        assert_eq!(patch_bytes(&bench), 5 * 34);
        // The patch keeps growing after the page is reloaded from the store.
        let third = {
            let again = bench.reopen(&second);
            saved_block(&mut bench, Some(&again), set(105..110))
        };
        assert_eq!(patch_bytes(&bench), 10 * 34);
        assert_eq!(*bench.memory.records.lock().unwrap(), record);
        saved_block(&mut bench, Some(&third), whole.into_iter());
        assert_eq!(patch_bytes(&bench), 0);
        assert_ne!(*bench.memory.records.lock().unwrap(), record);
    }
}

#[test]
fn the_store_holds_no_record_that_nothing_reaches() {
    let mut bench = Bench::new(false);
    let mut root = None;
    for _ in 0..20 {
        let old = root.clone();
        root = bench.step(root.as_ref(), 700);
        bench.save(old.as_ref(), root.as_ref());
    }
    let removals: Vec<_> = bench.model.keys().map(|key| (*key, None)).collect();
    let fewer = update(&bench.space, root.as_ref(), &removals[3..]).unwrap();
    bench.save(root.as_ref(), fewer.as_ref());
    assert_eq!(bench.memory.records.lock().unwrap().len(), 1);
    let none = update(&bench.space, fewer.as_ref(), &removals[..3]).unwrap();
    bench.save(fewer.as_ref(), none.as_ref());
    assert!(bench.memory.records.lock().unwrap().is_empty());
}

#[test]
fn a_superseded_page_outlives_its_record() {
    let mut bench = Bench::new(false);
    let first = bench.step(None, 3_000).unwrap();
    let before = bench.model.clone();
    bench.save(None, Some(&first));
    let evicted = evict(&first);
    assert!(evicted > 3);
    let second = bench.step(Some(&first), 3_000);
    bench.save(Some(&first), second.as_ref());
    second.as_ref().map(evict);
    assert_eq!(all(&first), before);
}

#[test]
fn a_row_has_the_values_of_its_keys_and_loads_nothing() {
    let mut bench = Bench::new(false);
    let root = bench.step(None, 3_000).unwrap();
    let known: Vec<B256> = bench.model.keys().copied().collect();
    for seed in 0..known.len() {
        let keys = [known[seed], bench.key(), known[seed / 2], keccak256([seed as u8])];
        let expected = keys.map(|key| root.get(&key).unwrap());
        assert_eq!(get_row(&root, &keys), Some(expected));
    }
    bench.save(None, Some(&root));
    evict(&root);
    let far = [known[0], known[1], known[2], known[known.len() - 1]];
    assert_eq!(get_row(&root, &far), None);
}

#[test]
fn memory_is_given_back_when_pages_go() {
    let mut bench = Bench::new(false);
    let resident = |bench: &Bench| {
        bench.memory.meter.resident_bytes.load(std::sync::atomic::Ordering::Relaxed)
    };
    let root = bench.step(None, 3_000).unwrap();
    assert!(resident(&bench) >= bench.model.len() * 130);
    bench.save(None, Some(&root));
    evict(&root);
    assert_eq!(resident(&bench), 0);
    all(&root);
    drop(root);
    assert_eq!(resident(&bench), 0);
}

#[test]
fn a_flipped_bit_in_a_record_is_noticed() {
    let mut bench = Bench::new(false);
    let root = bench.step(None, 1_200).unwrap();
    bench.save(None, Some(&root));
    evict(&root);
    let keys: Vec<_> = bench.memory.records.lock().unwrap().keys().cloned().collect();
    for key in keys {
        let flip = || {
            let mut records = bench.memory.records.lock().unwrap();
            let record = records.get_mut(&key).unwrap();
            let middle = record.len() / 2;
            record[middle] ^= 4;
        };
        flip();
        let mut link = Vec::new();
        write_link(&root, &mut link);
        let reopened = read_link::<Slot>(&bench.space, &[], &mut &link[..]);
        let read = reopened.and_then(|node| node.for_each(&mut |_, _| Ok(())));
        assert!(read.is_err(), "a damaged record was read");
        flip();
    }
}

#[test]
fn proofs_verify_for_what_is_there_and_what_is_not() {
    let mut bench = Bench::new(false);
    let root = bench.step(None, 2_500);
    let hash = root_hash(root.as_ref());
    let known: Vec<_> =
        bench.model.iter().map(|(key, word)| (*key, Some(*word))).collect();
    let absent = (0..200u64).map(|at| (keccak256(at.to_le_bytes()), None));
    for (key, word) in known.into_iter().chain(absent) {
        let proof: Vec<Bytes> =
            prove(root.as_ref(), &key).unwrap().into_iter().map(Bytes::from).collect();
        let expected = word.map(alloy_rlp::encode);
        verify_proof(hash, Nibbles::unpack(key), expected, &proof).unwrap();
    }
}

/// Runs `trie/*secure*.json` from ethereum/tests, whose keys are hashed.
#[test]
fn the_public_vectors_of_secure_tries() {
    let folder =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../../../shared/vectors/trie");
    let Ok(folder) = std::fs::read_dir(folder) else {
        eprintln!("skipped: no public vectors beside the checkout");
        return;
    };
    let mut count = 0;
    for file in folder {
        let path = file.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().to_lowercase();
        if !name.contains("secure") || !name.ends_with(".json") {
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let cases: serde_json::Value = serde_json::from_str(&text).unwrap();
        for (name, case) in cases.as_object().unwrap() {
            assert_eq!(vectors::root_of(case), vectors::bytes(&case["root"]), "{name}");
            count += 1;
        }
    }
    assert!(count >= 3, "only {count} cases");
}

mod vectors {
    use super::*;
    use crate::trie::Value;

    #[derive(Clone, PartialEq)]
    struct Text(Vec<u8>);

    impl Value for Text {
        const LEAF_BYTES: usize = 160;
        const HAS_TRIE: bool = false;

        fn write_rlp(&self, out: &mut Vec<u8>) {
            out.extend_from_slice(&self.0);
        }

        fn write_disk(&self, out: &mut Vec<u8>) {
            out.extend_from_slice(&self.0);
        }

        fn read_disk(
            _: &B256,
            _: &mut &[u8],
            _: &Arc<dyn Source>,
        ) -> Result<Self, Fault> {
            Err(Fault::new("not stored"))
        }
    }

    pub fn bytes(text: &serde_json::Value) -> Vec<u8> {
        let text = text.as_str().unwrap();
        match text.strip_prefix("0x") {
            Some(hex) => alloy_primitives::hex::decode(hex).unwrap(),
            None => text.as_bytes().to_vec(),
        }
    }

    pub fn root_of(case: &serde_json::Value) -> Vec<u8> {
        let source: Arc<dyn Source> = Arc::new(Memory::default());
        let space = Space::new(source, None);
        let mut root = None;
        let mut apply = |key: Vec<u8>, value: Option<Vec<u8>>| {
            let change = [(keccak256(key), value.map(Text))];
            root = update(&space, root.as_ref(), &change).unwrap();
        };
        match &case["in"] {
            serde_json::Value::Array(pairs) => {
                for pair in pairs {
                    apply(
                        bytes(&pair[0]),
                        (!pair[1].is_null()).then(|| bytes(&pair[1])),
                    );
                }
            }
            pairs => {
                for (key, value) in pairs.as_object().unwrap() {
                    let key = bytes(&serde_json::Value::String(key.clone()));
                    apply(key, (!value.is_null()).then(|| bytes(value)));
                }
            }
        }
        root_hash(root.as_ref()).to_vec()
    }
}
