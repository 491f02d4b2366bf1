//! The tables in the state file, and the functions that read and write them.

use redb::{
    Key, ReadOnlyTable, ReadableDatabase, ReadableTable, Table, TableDefinition, Value,
    WriteTransaction,
};

use crate::{Error, StateFile};

type Bytes = &'static [u8];

/// The page and directory records of all tries.
const TRIE: TableDefinition<Bytes, Bytes> = TableDefinition::new("trie");
/// Leaves added to a page after its record was written, under the same key as the
/// record.
const PATCHES: TableDefinition<Bytes, Bytes> = TableDefinition::new("patches");
const CODE: TableDefinition<Bytes, Bytes> = TableDefinition::new("code");
/// The undo record of each block, keyed by block number.
const UNDO: TableDefinition<u64, Bytes> = TableDefinition::new("undo");
/// Block hashes by number, and block numbers by hash.
const DIGESTS: TableDefinition<u64, Bytes> = TableDefinition::new("digests");
const NUMBERS: TableDefinition<Bytes, u64> = TableDefinition::new("numbers");
/// The history index. Each key is 96 bits that identify an account or slot, followed by the
/// number of a block that changed it.
const HISTORY: TableDefinition<u128, ()> = TableDefinition::new("history");
/// The storage roots that each block replaced, keyed by block number.
const ROOTS: TableDefinition<Bytes, Bytes> = TableDefinition::new("roots");
const META: TableDefinition<&str, Bytes> = TableDefinition::new("meta");

/// The tables whose keys and values are byte strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Records {
    /// Trie pages and directories.
    Trie,
    /// Leaves added to a page after its record was written, under the same key as the
    /// record.
    Patches,
    /// Contract bytecode, keyed by its hash.
    Code,
    /// The storage roots that a block replaced, keyed by its big-endian number.
    Roots,
}

/// All tables, opened in one write transaction.
pub struct Tables<'a> {
    trie: Table<'a, Bytes, Bytes>,
    patches: Table<'a, Bytes, Bytes>,
    code: Table<'a, Bytes, Bytes>,
    roots: Table<'a, Bytes, Bytes>,
    undo: Table<'a, u64, Bytes>,
    digests: Table<'a, u64, Bytes>,
    numbers: Table<'a, Bytes, u64>,
    history: Table<'a, u128, ()>,
    meta: Table<'a, &'static str, Bytes>,
}

impl<'a> Tables<'a> {
    fn open(writing: &'a WriteTransaction) -> Result<Self, Error> {
        Ok(Self {
            trie: writing.open_table(TRIE)?,
            patches: writing.open_table(PATCHES)?,
            code: writing.open_table(CODE)?,
            roots: writing.open_table(ROOTS)?,
            undo: writing.open_table(UNDO)?,
            digests: writing.open_table(DIGESTS)?,
            numbers: writing.open_table(NUMBERS)?,
            history: writing.open_table(HISTORY)?,
            meta: writing.open_table(META)?,
        })
    }

    fn records(&mut self, records: Records) -> &mut Table<'a, Bytes, Bytes> {
        match records {
            Records::Trie => &mut self.trie,
            Records::Patches => &mut self.patches,
            Records::Code => &mut self.code,
            Records::Roots => &mut self.roots,
        }
    }

    pub fn put(
        &mut self,
        records: Records,
        key: &[u8],
        record: &[u8],
    ) -> Result<(), Error> {
        self.records(records).insert(key, record)?;
        Ok(())
    }

    pub fn remove(&mut self, records: Records, key: &[u8]) -> Result<(), Error> {
        self.records(records).remove(key)?;
        Ok(())
    }

    pub fn put_meta(&mut self, name: &str, value: &[u8]) -> Result<(), Error> {
        self.meta.insert(name, value)?;
        Ok(())
    }

    /// Stores a block's hash and undo record.
    pub fn put_block(
        &mut self,
        number: u64,
        digest: &[u8],
        undo: &[u8],
    ) -> Result<(), Error> {
        self.undo.insert(number, undo)?;
        self.digests.insert(number, digest)?;
        self.numbers.insert(digest, number)?;
        Ok(())
    }

    /// Stores the hash of a block whose state is not kept.
    pub fn put_digest(&mut self, number: u64, digest: &[u8]) -> Result<(), Error> {
        self.digests.insert(number, digest)?;
        Ok(())
    }

    /// Adds keys to the history index; sorted keys are the fastest.
    pub fn put_history(&mut self, keys: &[u128]) -> Result<(), Error> {
        for key in keys {
            self.history.insert(key, ())?;
        }
        Ok(())
    }

    pub fn clear_history(&mut self) -> Result<(), Error> {
        self.roots.retain(|_, _| false)?;
        Ok(self.history.retain(|_, ()| false)?)
    }

    /// Removes the undo records below `number`, and the hashes more than `hashes` below it.
    pub fn keep_blocks_from(&mut self, number: u64, hashes: u64) -> Result<(), Error> {
        while is_first_below(&self.undo, number)? {
            self.undo.pop_first()?;
        }
        while is_first_below(&self.digests, number.saturating_sub(hashes))? {
            if let Some((_, digest)) = self.digests.pop_first()? {
                self.numbers.remove(digest.value())?;
            }
        }
        Ok(())
    }
}

fn is_first_below(table: &Table<u64, Bytes>, number: u64) -> Result<bool, Error> {
    Ok(table.first()?.is_some_and(|(first, _)| first.value() < number))
}

impl StateFile {
    /// Runs `run` in one transaction, which is committed atomically only if `run`
    /// succeeds.
    pub fn write<E: From<Error>>(
        &self,
        run: impl FnOnce(&mut Tables<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut run, mut ended) = (Some(run), Ok(()));
        self.write_if(&mut |tables| {
            if let Some(run) = run.take() {
                ended = run(tables);
            }
            ended.is_ok()
        })?;
        ended
    }

    fn write_if(
        &self,
        run: &mut dyn FnMut(&mut Tables<'_>) -> bool,
    ) -> Result<(), Error> {
        let mut writing = self.with(|database| Ok(database.begin_write()?))?;
        writing.set_quick_repair(true);
        // The tables are closed before their transaction ends.
        let is_whole = run(&mut Tables::open(&writing)?);
        if is_whole {
            writing.commit()?;
        }
        Ok(())
    }

    pub fn record(
        &self,
        records: Records,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, Error> {
        let table = match records {
            Records::Trie => TRIE,
            Records::Patches => PATCHES,
            Records::Code => CODE,
            Records::Roots => ROOTS,
        };
        self.get(table, key, <[u8]>::to_vec)
    }

    pub fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        self.get(META, name, <[u8]>::to_vec)
    }

    /// Returns a block's undo record.
    pub fn undo(&self, number: u64) -> Result<Option<Vec<u8>>, Error> {
        self.get(UNDO, number, <[u8]>::to_vec)
    }

    /// Returns the lowest block number that has an undo record.
    pub fn first_undo(&self) -> Result<Option<u64>, Error> {
        self.read(UNDO, |table| Ok(table.first()?.map(|(number, _)| number.value())))
    }

    /// Returns the lowest key of the history index from `first` to `last`.
    pub fn next_history(&self, first: u128, last: u128) -> Result<Option<u128>, Error> {
        self.read(HISTORY, |table| {
            let found = table.range(first..=last)?.next().transpose()?;
            Ok(found.map(|(key, _)| key.value()))
        })
    }

    /// Returns the stored block hashes from `first` to `last`, with their numbers.
    pub fn digests(&self, first: u64, last: u64) -> Result<Vec<(u64, Vec<u8>)>, Error> {
        let found = self.read(DIGESTS, |table| {
            let mut found = Vec::new();
            for row in table.range(first..=last)? {
                let (number, digest) = row?;
                found.push((number.value(), digest.value().to_vec()));
            }
            Ok(Some(found))
        })?;
        Ok(found.unwrap_or_default())
    }

    /// Returns the number of the block with the given hash.
    pub fn number(&self, digest: &[u8]) -> Result<Option<u64>, Error> {
        self.get(NUMBERS, digest, |number| number)
    }

    /// Returns a value, or `None` if the key or the whole table is missing.
    fn get<K: Key, V: Value, T>(
        &self,
        table: TableDefinition<K, V>,
        key: K::SelfType<'_>,
        read: impl FnOnce(V::SelfType<'_>) -> T,
    ) -> Result<Option<T>, Error> {
        self.read(table, |table| Ok(table.get(key)?.map(|found| read(found.value()))))
    }

    /// Runs a read of one table; a missing table yields none.
    fn read<K: Key, V: Value, T>(
        &self,
        table: TableDefinition<K, V>,
        run: impl FnOnce(&ReadOnlyTable<K, V>) -> Result<Option<T>, Error>,
    ) -> Result<Option<T>, Error> {
        self.with(|database| {
            let reading = database.begin_read()?;
            let table = match reading.open_table(table) {
                Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
                table => table?,
            };
            run(&table)
        })
    }
}
