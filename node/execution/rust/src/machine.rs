//! The EVM as this chain configures it.

use alloy_primitives::{Address, B256, U256, address};
use revm::MainContext;
use revm::context::{BlockEnv, CfgEnv};
use revm::context_interface::block::BlobExcessGasAndPrice;
use revm::precompile::{PrecompileSpecId, Precompiles};
use revm::primitives::eip170::MAX_CODE_SIZE;
use revm::primitives::eip4844::{
    BLOB_BASE_FEE_UPDATE_FRACTION_CANCUN, BLOB_BASE_FEE_UPDATE_FRACTION_PRAGUE,
};
use revm::primitives::eip7825::TX_GAS_LIMIT_CAP;
use revm::primitives::hardfork::SpecId;
use revm::state::{AccountStatus, EvmState};
use serde_json::Value;

use crate::database::{Context, StateSource};
use crate::error::Trouble;

/// The system contracts of EIP-4788, 2935, 7002 and 7251.
pub const BEACON_ROOTS: Address =
    address!("0x000F3df6D732807Ef1319fB7B8bB8522d0Beac02");
pub const HISTORY_STORAGE: Address =
    address!("0x0000F90827F1C53a10cb7A02335B175320002935");
pub const WITHDRAWAL_REQUESTS: Address =
    address!("0x00000961Ef480Eb55e80D19ad83579A64c007002");
pub const CONSOLIDATION_REQUESTS: Address =
    address!("0x0000BBdDc7CE488642fb579F8B00f3a590007251");

/// Returns the first fork in which a system contract is called.
pub fn system_since(contract: &Address) -> SpecId {
    if *contract == BEACON_ROOTS { SpecId::CANCUN } else { SpecId::PRAGUE }
}

/// The block fields that the node chooses and that execution can read.
#[derive(Clone, Debug)]
pub struct Env {
    pub number: u64,
    pub timestamp: u64,
    pub coinbase: Address,
    pub gas_limit: u64,
    pub base_fee: u64,
    pub prev_randao: B256,
    /// The excess blob gas, which sets the blob price (EIP-4844); 0 on a chain without
    /// blobs.
    pub excess_blob_gas: u64,
}

impl Env {
    pub fn block(&self, spec: SpecId) -> BlockEnv {
        let fraction = match spec.is_enabled_in(SpecId::PRAGUE) {
            true => BLOB_BASE_FEE_UPDATE_FRACTION_PRAGUE,
            false => BLOB_BASE_FEE_UPDATE_FRACTION_CANCUN,
        };
        let blobs = BlobExcessGasAndPrice::new(self.excess_blob_gas, fraction);
        BlockEnv {
            number: U256::from(self.number),
            beneficiary: self.coinbase,
            timestamp: U256::from(self.timestamp),
            gas_limit: self.gas_limit,
            basefee: self.base_fee,
            difficulty: U256::ZERO,
            prevrandao: Some(self.prev_randao),
            blob_excess_gas_and_price: Some(blobs),
            slot_num: 0,
        }
    }
}

/// The hard forks that a genesis may name, indexed as in `node/chain/hardforks.py`.
pub const FORKS: [(&str, SpecId); 6] = [
    ("london", SpecId::LONDON),
    ("paris", SpecId::MERGE),
    ("shanghai", SpecId::SHANGHAI),
    ("cancun", SpecId::CANCUN),
    ("prague", SpecId::PRAGUE),
    ("osaka", SpecId::OSAKA),
];

/// A hard fork together with the chain's own EVM settings.
#[derive(Clone, Copy, Debug)]
pub struct Fork {
    pub spec: SpecId,
    /// The code size limit (EIP-170). Initcode may be twice as large (EIP-3860).
    pub max_code_bytes: usize,
    /// Whether blob transactions (EIP-4844) are accepted. Only dev chains accept them.
    pub has_blobs: bool,
    /// Whether EIP-7825 applies from osaka on. Only a dev chain can turn it off.
    pub has_gas_cap: bool,
}

impl Default for Fork {
    fn default() -> Self {
        Self {
            spec: SpecId::PRAGUE,
            max_code_bytes: MAX_CODE_SIZE,
            has_blobs: false,
            has_gas_cap: true,
        }
    }
}

impl Fork {
    /// Reads the rules of the first block from the genesis.
    pub fn of_genesis(genesis: &Value) -> Result<Self, Trouble> {
        let consensus = &genesis["config"]["qbft"];
        let mut fork = Self::default();
        if let Some(name) = consensus["fork_schedule"][0]["fork"].as_str() {
            let known = FORKS.iter().find(|(known, _)| *known == name);
            let unknown = || Trouble::Usage(format!("genesis: unknown fork {name}"));
            fork.spec = known.ok_or_else(unknown)?.1;
        }
        if let Some(bytes) = consensus["max_code_bytes"].as_u64() {
            fork.max_code_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
        // `NativeDevExecutor` adds this field; genesis files do not have it.
        fork.has_gas_cap = genesis["txGasCap"].as_bool().unwrap_or(true);
        Ok(fork)
    }

    /// Returns the maximum size of a transaction's initcode.
    pub fn max_initcode_bytes(&self) -> usize {
        match self.spec.is_enabled_in(SpecId::SHANGHAI) {
            true => self.max_code_bytes.saturating_mul(2),
            false => usize::MAX,
        }
    }

    /// Returns the maximum gas limit of a transaction (EIP-7825).
    pub fn max_gas(&self) -> u64 {
        match self.has_gas_cap && self.spec.is_enabled_in(SpecId::OSAKA) {
            true => TX_GAS_LIMIT_CAP,
            false => u64::MAX,
        }
    }

    /// Returns the maximum number of blobs per block (EIP-4844, EIP-7691).
    pub fn max_blobs(&self) -> u64 {
        if self.spec.is_enabled_in(SpecId::PRAGUE) { 9 } else { 6 }
    }

    /// Returns the maximum number of blobs per transaction (EIP-7594).
    pub fn max_blobs_at_once(&self) -> u64 {
        if self.spec.is_enabled_in(SpecId::OSAKA) { 6 } else { self.max_blobs() }
    }

    pub fn precompiles(&self) -> &'static Precompiles {
        Precompiles::new(PrecompileSpecId::from_spec_id(self.spec))
    }
}

/// Returns the revm configuration for a fork. The ECRECOVER precompile uses
/// libsecp256k1, BLS12-381 and KZG use blst, and the others use arkworks, Aurora and
/// RustCrypto.
pub fn rules(chain_id: u64, fork: Fork) -> CfgEnv {
    let mut rules = CfgEnv::new();
    rules.set_spec_and_mainnet_gas_params(fork.spec);
    rules.chain_id = chain_id;
    rules.tx_gas_limit_cap = Some(fork.max_gas());
    rules.limit_contract_code_size = Some(fork.max_code_bytes);
    // This is the per-block limit; `check_blobs` enforces the per-transaction limit.
    rules.max_blobs_per_tx = Some(fork.max_blobs());
    rules
}

/// Returns the configuration for replaying a block. It skips the sender check
/// (EIP-3607), which was made when the block was first executed.
pub fn replay_rules(chain_id: u64, fork: Fork) -> CfgEnv {
    let mut rules = rules(chain_id, fork);
    rules.disable_eip3607 = true;
    rules
}

/// Applies EIP-161 between transactions by marking touched empty accounts as
/// nonexistent.
///
/// revm removes them only at the end of a block, and would otherwise treat them as
/// existing when it refunds an EIP-7702 authorization. Call this before a transaction
/// with authorizations, and mark the returned accounts as touched again when the block
/// ends.
pub fn forget_empty(state: &mut EvmState) -> Vec<Address> {
    let mut gone = Vec::new();
    for (address, account) in state.iter_mut() {
        let is_plain = !account.is_created() && !account.is_selfdestructed();
        if account.is_touched() && account.is_empty() && is_plain {
            account.unmark_touch();
            account.status |= AccountStatus::LoadedAsNotExisting;
            gone.push(*address);
        }
    }
    gone
}

pub fn context<'a>(
    source: impl StateSource<'a> + 'a,
    rules: CfgEnv,
    mut block: BlockEnv,
) -> Context<'a> {
    let mut source: Box<dyn StateSource<'a> + 'a> = Box::new(source);
    if let Some(remote) = &source.state().store.remote {
        block.number += U256::from(remote.number_ahead);
    }
    revm::Context::mainnet().with_db(source).with_cfg(rules).with_block(block)
}

#[cfg(test)]
#[test]
fn the_addresses_are_those_of_the_improvement_proposals() {
    use alloy_eips::{eip2935, eip4788, eip7002, eip7251};
    assert_eq!(BEACON_ROOTS, eip4788::BEACON_ROOTS_ADDRESS);
    assert_eq!(HISTORY_STORAGE, eip2935::HISTORY_STORAGE_ADDRESS);
    assert_eq!(WITHDRAWAL_REQUESTS, eip7002::WITHDRAWAL_REQUEST_PREDEPLOY_ADDRESS);
    assert_eq!(
        CONSOLIDATION_REQUESTS,
        eip7251::CONSOLIDATION_REQUEST_PREDEPLOY_ADDRESS
    );
}
