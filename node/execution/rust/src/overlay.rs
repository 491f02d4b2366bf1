//! Account changes layered over a state, from overrides or from executed calls. A
//! scratch state reads through an overlay, and a dev chain merges one into its state.

use std::collections::HashMap;

use alloy_primitives::{Address, B256, Bytes, KECCAK256_EMPTY, U256, keccak256};
use revm::Database;
use revm::bytecode::Bytecode;
use revm::state::{AccountInfo, EvmState};

use crate::database::{Changes, Fast, Name, StateDb, StateSource};
use crate::error::Fault;
use crate::remote::Remote;
use crate::state::{Account, AccountChange, State, slot_of, sort};
use crate::store::decode_code;

/// A state override for one account.
#[derive(Clone, Default)]
pub struct Override {
    pub balance: Option<U256>,
    pub nonce: Option<u64>,
    pub code: Option<Bytes>,
    /// Replaces the whole storage.
    pub state: Option<HashMap<U256, U256>>,
    pub diff: HashMap<U256, U256>,
    /// The address of the precompile that runs at this account; the zero address means
    /// none.
    pub precompile: Option<Address>,
}

pub type Overrides = HashMap<Address, Override>;

/// Changed accounts on top of a state.
#[derive(Clone, Default)]
pub struct Overlay {
    accounts: Fast<Address, Changed>,
    precompiles: Fast<Address, Address>,
}

/// An account's current values in the overlay.
#[derive(Clone, Default)]
struct Changed {
    /// The account's fields, or `None` if it was deleted.
    info: Option<AccountInfo>,
    /// Whether the account's storage in the underlying state is ignored.
    is_wiped: bool,
    slots: Fast<U256, U256>,
}

impl Overlay {
    /// Applies overrides. Precompiles moved by an earlier edit return to their own
    /// addresses.
    pub fn edit(
        &mut self,
        below: &mut StateDb<'_>,
        edits: &Overrides,
    ) -> Result<(), Fault> {
        self.precompiles.clear();
        for (address, edit) in edits {
            let known = self.accounts.get(address).map(|changed| changed.info.clone());
            let known = known.map_or_else(|| below.basic(*address), Ok)?;
            let mut info = known.unwrap_or_default();
            info.balance = edit.balance.unwrap_or(info.balance);
            info.nonce = edit.nonce.unwrap_or(info.nonce);
            if let Some(code) = &edit.code {
                info.code_hash = keccak256(code);
                info.code = Some(decode_code(code.clone()));
            }
            let changed = self.accounts.entry(*address).or_default();
            changed.info = Some(info);
            if let Some(state) = &edit.state {
                changed.is_wiped = true;
                changed.slots =
                    state.iter().map(|(slot, word)| (*slot, *word)).collect();
            }
            changed.slots.extend(&edit.diff);
            self.precompiles.extend(edit.precompile.map(|at| (*address, at)));
        }
        Ok(())
    }

    /// Adds the state changes of an EVM run.
    pub fn add(&mut self, ended: EvmState) {
        for (address, account) in ended {
            if !account.is_touched() {
                continue;
            }
            let changed = self.accounts.entry(address).or_default();
            let is_gone = account.is_selfdestructed() || account.is_empty();
            if is_gone || account.is_created() {
                *changed = Changed { is_wiped: true, ..Changed::default() };
            }
            if !is_gone {
                changed.info = Some(account.info);
                let words = account.storage.into_iter();
                changed
                    .slots
                    .extend(words.map(|(slot, word)| (slot, word.present_value)));
            }
        }
    }

    /// Merges the overlay into a state and returns the result with its changes, which
    /// can be undone like a block. Accounts without nonce, balance, code and storage
    /// are removed.
    pub fn applied(
        &self,
        state: &State,
        remote: Option<&Remote>,
    ) -> Result<(State, Changes), Fault> {
        let mut changes = Changes::default();
        for (address, changed) in &self.accounts {
            add((state, remote), address, changed, &mut changes)?;
        }
        sort(&mut changes.after);
        sort(&mut changes.before);
        let state = state.apply(&changes.after)?;
        let mut gone = Vec::new();
        for (key, change) in &mut changes.after {
            let account = state.account_at(key)?;
            let is_nothing =
                |account: &Account| account.is_empty() && account.storage.is_none();
            if account.is_some_and(|account| is_nothing(&account)) {
                gone.push((*key, AccountChange::default()));
                change.is_wiped |= remote.is_some();
            }
        }
        Ok((if gone.is_empty() { state } else { state.apply(&gone)? }, changes))
    }
}

fn add(
    (state, remote): (&State, Option<&Remote>),
    address: &Address,
    changed: &Changed,
    changes: &mut Changes,
) -> Result<(), Fault> {
    let key = keccak256(address);
    let own = state.account_at(&key)?;
    let old = match remote {
        None => own.clone(),
        Some(remote) => remote.account(address, own.clone())?,
    };
    if old.is_none() && changed.info.is_none() {
        return Ok(());
    }
    let base = old.clone().unwrap_or_default();
    let info = changed.info.as_ref();
    if let Some((hash, code)) =
        info.and_then(|info| Some((info.code_hash, info.code.as_ref()?)))
        && hash != base.code_hash
        && hash != KECCAK256_EMPTY
    {
        changes.codes.push((hash, code.clone()));
    }
    let is_wiped = changed.is_wiped;
    let mut after = AccountChange {
        info: info.map(|info| (info.nonce, info.balance, info.code_hash)),
        is_wiped,
        slots: Vec::new(),
    };
    let mut before = AccountChange {
        info: old.as_ref().map(|old| (old.nonce, old.balance, old.code_hash)),
        is_wiped: is_wiped || old.is_none(),
        slots: Vec::new(),
    };
    for (slot, word) in &changed.slots {
        let hash = keccak256(slot.to_be_bytes::<32>());
        let was = match remote {
            _ if is_wiped => U256::ZERO,
            None => slot_of(&base, &hash)?,
            Some(remote) => remote.slot(address, slot, own.as_ref(), &hash)?,
        };
        if *word != was {
            after.slots.push((hash, *word));
            before.slots.push((hash, was));
            changes.names.push((hash, Name::Slot(*slot)));
        }
    }
    if is_wiped {
        before.slots = all_slots(&base)?;
    }
    sort(&mut after.slots);
    sort(&mut before.slots);
    changes.names.push((key, Name::Account(*address)));
    changes.after.push((key, after));
    changes.before.push((key, before));
    Ok(())
}

fn all_slots(account: &Account) -> Result<Vec<(B256, U256)>, Fault> {
    let mut slots = Vec::new();
    if let Some(storage) = account.storage.as_deref() {
        storage.for_each(&mut |hash, word| {
            slots.push((*hash, word.word()));
            Ok(())
        })?;
    }
    Ok(slots)
}

/// A state seen through an overlay.
pub struct OverlayDb<'a> {
    pub below: StateDb<'a>,
    pub overlay: &'a Overlay,
}

impl Database for OverlayDb<'_> {
    type Error = Fault;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Fault> {
        let found = self.below.basic(address)?;
        let Some(changed) = self.overlay.accounts.get(&address) else {
            return Ok(found);
        };
        if changed.is_wiped {
            self.below.storage_only_accounts.retain(|other| *other != address);
        }
        Ok(changed.info.clone())
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, Fault> {
        self.below.code_by_hash(hash)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Fault> {
        match self.overlay.accounts.get(&address) {
            Some(changed) if changed.is_wiped || changed.slots.contains_key(&slot) => {
                Ok(changed.slots.get(&slot).copied().unwrap_or_default())
            }
            _ => self.below.storage(address, slot),
        }
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Fault> {
        self.below.block_hash(number)
    }
}

impl<'a> StateSource<'a> for OverlayDb<'a> {
    fn state(&mut self) -> &mut StateDb<'a> {
        &mut self.below
    }

    fn precompile_at(&self, address: Address) -> Address {
        self.overlay.precompiles.get(&address).copied().unwrap_or(address)
    }
}
