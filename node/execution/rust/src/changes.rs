//! Determines a block's hard fork from the settings changes that the validators
//! approved (`node/chain/changes.py`).

use alloy_primitives::{Address, B256, U256, address, b256, keccak256};

use crate::error::Fault;
use crate::machine::{FORKS, Fork};
use crate::state::State;

const CHANGES_CONTRACT: Address =
    address!("0xbc0cd7e6d69f69d05b3d0daad4408d30e47d3313");
const CODE_HASH: B256 =
    b256!("0x8a2fd5b3ff5dfc307b19539b515b124f76df4738ae106c3e884d85fb62f2fac8");
const MAX_CHANGES: u64 = 1_024;
/// The width in bits of each field in a packed settings change.
const BITS: usize = 40;
const FORK: usize = 4;
const HEIGHT: usize = 5;

/// Returns the fork of block `number`, given its parent's state and the genesis fork
/// `first`. Only the newest change can be pending, so few slots are read.
pub fn fork_at(state: &State, number: u64, first: Fork) -> Result<Fork, Fault> {
    let owner = keccak256(CHANGES_CONTRACT);
    let contract = state.account_at(&owner)?;
    let Some(contract) = contract.filter(|found| found.code_hash == CODE_HASH) else {
        return Ok(first);
    };
    let slot = |at: u64| {
        state.slot_in(&owner, &contract, &keccak256(U256::from(at).to_be_bytes::<32>()))
    };
    let count = slot(0)?.min(U256::from(MAX_CHANGES)).to::<u64>();
    for at in (1..=count).rev() {
        let change = slot(at)?;
        if field(change, HEIGHT) <= number {
            let fork = field(change, FORK);
            let known = FORKS.get(fork as usize).ok_or_else(|| {
                Fault::new(format!(
                    "block {number} uses fork {fork}, which this executor does not \
                     support: install a newer version and restart"
                ))
            })?;
            return Ok(Fork { spec: known.1, ..first });
        }
    }
    Ok(first)
}

fn field(change: U256, position: usize) -> u64 {
    (change >> (BITS * position)).wrapping_to::<u64>() & ((1 << BITS) - 1)
}
