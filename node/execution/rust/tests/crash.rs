//! Tests that after a crash at any point, the state opens at a checkpoint and can
//! replay the later blocks.

mod common;

use std::io;
use std::sync::{Arc, Mutex};

use alloy_primitives::keccak256;
use chandlery_native::engine::{Engine, Settings};
use chandlery_native::header::Block;
use chandlery_native::propose::Chain as _;
use chandlery_native::store::Store;
use chandlery_native::trie::Source as _;
use common::{Chain, STORE, genesis_with, header_of, sample_blocks_on, settings};
use redb::{BackendError, StorageBackend};
use serde_json::Value;

/// The writes that a simulated disk loses in a power failure.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    /// All writes before the failure survive.
    Nothing,
    /// All writes since the last sync are lost.
    Unsynced,
    /// Every other write since the last sync is lost.
    EveryOther,
}

#[derive(Default)]
struct Disk {
    bytes: Vec<u8>,
    /// The disk's contents at the last sync; `since` holds the later writes.
    synced: Vec<u8>,
    since: Vec<(u64, Vec<u8>)>,
    operations: usize,
    fails_at: Option<usize>,
    is_full: bool,
}

impl Disk {
    /// Counts an operation, and fails all operations after number `fails_at`.
    fn step(&mut self) -> io::Result<()> {
        if self.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.operations += 1;
        match self.fails_at {
            Some(limit) if self.operations > limit => {
                Err(io::Error::other("power lost"))
            }
            _ => Ok(()),
        }
    }

    fn survives(&self, loss: Loss) -> Vec<u8> {
        if loss == Loss::Nothing {
            return self.bytes.clone();
        }
        let mut bytes = self.synced.clone();
        bytes.resize(bytes.len().max(self.bytes.len()), 0);
        if loss == Loss::EveryOther {
            for (offset, data) in self.since.iter().step_by(2) {
                let start = *offset as usize;
                bytes[start..start + data.len()].copy_from_slice(data);
            }
        }
        bytes
    }
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Disk>>);

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Shared")
    }
}

impl StorageBackend for Shared {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().unwrap().bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let disk = self.0.lock().unwrap();
        let start = offset as usize;
        out.copy_from_slice(&disk.bytes[start..start + out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut disk = self.0.lock().unwrap();
        disk.step()?;
        disk.bytes.resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut disk = self.0.lock().unwrap();
        disk.step()?;
        disk.synced = disk.bytes.clone();
        disk.since.clear();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut disk = self.0.lock().unwrap();
        disk.step()?;
        let start = offset as usize;
        disk.bytes[start..start + data.len()].copy_from_slice(data);
        disk.since.push((offset, data.to_vec()));
        Ok(())
    }
}

/// With 60 slots, the first checkpoint patches their page and the next one replaces it.
fn genesis() -> Value {
    genesis_with(60)
}

/// Executes the blocks, with a checkpoint after every third, until the disk fails.
/// Returns the height that was reported as durable.
fn live(disk: &Shared, blocks: &[Vec<u8>]) -> u64 {
    let Ok(store) = Store::on(disk.clone()) else {
        return 0;
    };
    let genesis = genesis();
    let header = header_of(&genesis);
    let Ok(engine) = Engine::with_store(store, &genesis, &header, settings()) else {
        return 0;
    };
    for (at, block) in blocks.iter().enumerate() {
        let executed = engine.execute(block, None).unwrap();
        if engine.commit(&executed.digest).is_err()
            || (at % 3 == 2 && engine.flush().is_err())
        {
            break;
        }
    }
    engine.durable().number
}

/// Opens the surviving data, replays the remaining blocks and returns the opening
/// height.
fn recover(bytes: Vec<u8>, blocks: &[Vec<u8>]) -> u64 {
    let disk = Shared::default();
    disk.0.lock().unwrap().synced = bytes.clone();
    disk.0.lock().unwrap().bytes = bytes;
    let chain = Chain::of(disk, &genesis(), settings());
    let height = chain.engine.durable().number;
    for block in &blocks[height as usize..] {
        // `execute` checks every root against the block's header.
        let executed = chain.engine.execute(block, None).unwrap();
        chain.engine.commit(&executed.digest).unwrap();
    }
    let last = Block::decode(blocks.last().unwrap()).unwrap().header;
    assert_eq!(chain.engine.head().position.digest, last.digest);
    assert_eq!(chain.engine.head().state.root(), last.inner.state_root);
    height
}

#[test]
fn the_first_checkpoint_writes_a_patch() {
    let disk = Shared::default();
    assert_eq!(live(&disk, &sample_blocks_on(&genesis(), 3)), 3);
    let page = [&[1], keccak256(STORE).as_slice()].concat();
    assert!(Store::on(disk).unwrap().load_patch(&page).unwrap().is_some());
}

#[test]
fn a_crash_at_any_write_loses_no_checkpoint_that_was_reported() {
    let blocks = sample_blocks_on(&genesis(), 9);
    let whole = Shared::default();
    assert_eq!(live(&whole, &blocks), 9);
    let operations = whole.0.lock().unwrap().operations;
    assert!(operations > 30);
    for loss in [Loss::Nothing, Loss::Unsynced, Loss::EveryOther] {
        let mut seen = [false; 10];
        for limit in 0..operations {
            let disk = Shared::default();
            disk.0.lock().unwrap().fails_at = Some(limit);
            let reported = live(&disk, &blocks);
            let survived = disk.0.lock().unwrap().survives(loss);
            let height = recover(survived, &blocks);
            assert_eq!(height % 3, 0, "{loss:?} {limit}: between two checkpoints");
            assert!(height >= reported, "{loss:?} {limit}: {reported} was reported");
            seen[height as usize] = true;
        }
        assert!([0, 3, 6, 9].iter().all(|height| seen[*height]), "{loss:?}: {seen:?}");
    }
}

#[test]
fn on_a_full_disk_blocks_go_on_and_the_checkpoint_follows_when_there_is_room() {
    let blocks = sample_blocks_on(&genesis(), 9);
    let disk = Shared::default();
    let often = Settings { checkpoint_blocks: 3, ..settings() };
    let chain = Chain::of(disk.clone(), &genesis(), often);
    disk.0.lock().unwrap().is_full = true;
    for block in &blocks {
        let executed = chain.engine.execute(block, None).unwrap();
        chain.engine.commit(&executed.digest).unwrap();
    }
    assert_eq!(chain.engine.durable().number, 0);
    disk.0.lock().unwrap().is_full = false;
    chain.engine.flush().unwrap();
    assert_eq!(chain.engine.durable().number, 9);
}

#[test]
fn a_full_disk_does_not_keep_an_executor_from_closing() {
    let blocks = sample_blocks_on(&genesis(), 3);
    let disk = Shared::default();
    let chain = Chain::of(disk.clone(), &genesis(), settings());
    disk.0.lock().unwrap().is_full = true;
    let executed = chain.engine.execute(&blocks[0], None).unwrap();
    chain.engine.commit(&executed.digest).unwrap();
    chain.engine.close().unwrap_err();
    disk.0.lock().unwrap().is_full = false;
    let survived = disk.0.lock().unwrap().bytes.clone();
    assert_eq!(recover(survived, &blocks), 0);
}
