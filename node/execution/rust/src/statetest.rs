//! Runs one Ethereum state test, which is a single transaction on a given state.
//!
//! It uses the same EVM, trie and account rules as block execution, but omits what
//! state tests omit: system calls, block gas accounting and chain rules.

use std::sync::Arc;

use alloy_primitives::{Address, B256, Bytes, Log, TxKind, U256, keccak256};
use alloy_rlp::Encodable;
use revm::bytecode::Bytecode;
use revm::context::TxEnv;
use revm::context_interface::either::Either;
use revm::context_interface::result::EVMError;
use revm::context_interface::transaction::{
    AccessList, AccessListItem, Authorization, RecoveredAuthorization,
    SignedAuthorization,
};
use revm::state::AccountInfo;
use revm::{Database, ExecuteEvm};
use serde_json::Value;

use crate::database::{StateDb, StateSource};
use crate::error::{Fault, Trouble};
use crate::evm::Machine;
use crate::genesis::first_state;
use crate::machine::{Env, FORKS, Fork, context};
use crate::signers::authorized;
use crate::state::State;
use crate::store::{Checkpoint, Position, Store};
use crate::watch::Watch;

/// Blob (EIP-4844) and set-code (EIP-7702) transactions must have a recipient.
const BLOB: u8 = 3;
const SET_CODE: u8 = 4;

/// Maximum number of hex digits in a 256-bit word.
const WORD_DIGITS: usize = 64;

/// Returns the state root, the logs hash and the rejection reason, which may be empty.
pub fn run(
    pre: &str,
    env: &str,
    tx: &str,
    fork: &str,
) -> Result<(B256, B256, String), Trouble> {
    let (pre, env, tx) = (json(pre)?, json(env)?, json(tx)?);
    let known = FORKS.iter().find(|(name, _)| name.eq_ignore_ascii_case(fork));
    let unknown = || Trouble::Usage(format!("unknown fork {fork}"));
    let fork = Fork { spec: known.ok_or_else(unknown)?.1, ..Fork::default() };
    let store = Arc::new(Store::open(None, 0)?);
    let empty = State::empty(store.clone(), false);
    let first = first_state(&pre, &empty)?;
    let position = Position { number: 0, digest: B256::ZERO, ancestors: Vec::new() };
    let checkpoint = Checkpoint {
        old: empty,
        new: first.state.clone(),
        position: position.clone(),
        codes: first.codes,
        blocks: Vec::new(),
        keep_from: None,
    };
    store.save(&checkpoint, B256::ZERO)?;
    let rules = crate::machine::rules(1, fork);
    let number: u64 = word(&env, "currentNumber")?.saturating_to();
    let mut block = Env {
        number,
        timestamp: word(&env, "currentTimestamp")?.saturating_to(),
        coinbase: Address::from_word(word(&env, "currentCoinbase")?.into()),
        gas_limit: word(&env, "currentGasLimit")?.saturating_to(),
        base_fee: word(&env, "currentBaseFee")?.saturating_to(),
        prev_randao: word(&env, "currentRandom")?.into(),
        excess_blob_gas: word(&env, "currentExcessBlobGas")?.saturating_to(),
    }
    .block(fork.spec);
    block.difficulty = word(&env, "currentDifficulty")?;
    let previous = env.get("previousHash").and_then(Value::as_str);
    let previous = previous.map(|_| word(&env, "previousHash")).transpose()?;
    let db = TestDb {
        inner: StateDb::new(&first.state, &store, &position),
        previous: previous.map(|hash| (number.wrapping_sub(1), hash.into())),
    };
    let mut machine = Machine::new(context(db, rules, block), Watch::default());
    let refused = |why: String| Ok((first.state.root(), logs_hash(&[]), why));
    if digits(&tx["value"]).is_some_and(|digits| digits.len() > WORD_DIGITS) {
        return refused("the value has more than 256 bits".into());
    }
    let tx = tx_env(&tx)?;
    if tx.kind.is_create() && tx.tx_type >= BLOB {
        return refused("a transaction of this type cannot create".into());
    }
    match machine.transact_one(tx) {
        Err(EVMError::Transaction(why)) => refused(why.to_string()),
        Err(other) => Err(Fault::new(other.to_string()).into()),
        Ok(result) => {
            let logs =
                if result.is_success() { result.into_logs() } else { Vec::new() };
            let ended = machine.finalize();
            let changes = machine.source().state().changes(ended)?;
            let state = first.state.apply(&changes.after)?;
            Ok((state.root(), logs_hash(&logs), String::new()))
        }
    }
}

struct TestDb<'a> {
    inner: StateDb<'a>,
    previous: Option<(u64, B256)>,
}

impl Database for TestDb<'_> {
    type Error = Fault;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Fault> {
        self.inner.basic(address)
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, Fault> {
        self.inner.code_by_hash(hash)
    }

    fn storage(&mut self, address: Address, slot: U256) -> Result<U256, Fault> {
        self.inner.storage(address, slot)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Fault> {
        match self.previous {
            Some((at, hash)) if at == number => Ok(hash),
            _ => Ok(keccak256(number.to_string())),
        }
    }
}

impl<'a> StateSource<'a> for TestDb<'a> {
    fn state(&mut self) -> &mut StateDb<'a> {
        &mut self.inner
    }
}

fn logs_hash(logs: &[Log]) -> B256 {
    let mut encoded = Vec::new();
    logs.to_vec().encode(&mut encoded);
    keccak256(encoded)
}

fn json(text: &str) -> Result<Value, Trouble> {
    serde_json::from_str(text).map_err(|error| Trouble::Usage(error.to_string()))
}

fn wrong(name: &str) -> Trouble {
    Trouble::Usage(format!("state test: {name} is invalid"))
}

/// Returns the digits of a hex number without its prefix and leading zeros.
fn digits(value: &Value) -> Option<&str> {
    let text = value.as_str()?;
    Some(text.strip_prefix("0x").unwrap_or(text).trim_start_matches('0'))
}

fn parse(value: &Value, name: &str) -> Result<U256, Trouble> {
    match digits(value).ok_or_else(|| wrong(name))? {
        "" => Ok(U256::ZERO),
        digits => U256::from_str_radix(digits, 16).map_err(|_| wrong(name)),
    }
}

/// Parses a hex field, which defaults to 0 if it is absent.
fn word(object: &Value, name: &str) -> Result<U256, Trouble> {
    object.get(name).map_or(Ok(U256::ZERO), |value| parse(value, name))
}

fn bytes(value: &Value, name: &str) -> Result<Bytes, Trouble> {
    let text = value.as_str().ok_or_else(|| wrong(name))?;
    text.parse().map_err(|_| wrong(name))
}

fn list<'a>(object: &'a Value, name: &str) -> &'a [Value] {
    object.get(name).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn tx_env(tx: &Value) -> Result<TxEnv, Trouble> {
    let has = |name: &str| tx.get(name).is_some_and(|value| !value.is_null());
    let tx_type = if has("authorizationList") {
        SET_CODE
    } else if has("blobVersionedHashes") {
        BLOB
    } else if has("maxFeePerGas") {
        2
    } else {
        u8::from(has("accessList"))
    };
    let price = if tx_type >= 2 { "maxFeePerGas" } else { "gasPrice" };
    let to = tx.get("to").and_then(Value::as_str).unwrap_or_default();
    let kind = match to.trim_start_matches("0x") {
        "" => TxKind::Create,
        _ => TxKind::Call(to.parse().map_err(|_| wrong("to"))?),
    };
    // A fee above 128 bits saturates, since the transaction is rejected in either case.
    let fee =
        |name: &str| word(tx, name).map(|fee| u128::try_from(fee).unwrap_or(u128::MAX));
    let hashes = list(tx, "blobVersionedHashes");
    let hashes = hashes.iter().map(|hash| parse(hash, "blob hash").map(B256::from));
    let mut access_list = AccessList::default();
    for item in list(tx, "accessList") {
        let keys = list(item, "storageKeys").iter();
        let keys = keys.map(|key| parse(key, "storage key").map(B256::from));
        access_list.0.push(AccessListItem {
            address: Address::from_word(word(item, "address")?.into()),
            storage_keys: keys.collect::<Result<_, _>>()?,
        });
    }
    let authorizations = list(tx, "authorizationList").iter().map(authorization);
    Ok(TxEnv {
        tx_type,
        caller: Address::from_word(word(tx, "sender")?.into()),
        gas_limit: word(tx, "gasLimit")?.saturating_to(),
        gas_price: fee(price)?,
        kind,
        value: word(tx, "value")?,
        data: bytes(tx.get("data").unwrap_or(&Value::Null), "data")?,
        nonce: word(tx, "nonce")?.saturating_to(),
        chain_id: Some(1),
        access_list,
        gas_priority_fee: (tx_type >= 2)
            .then(|| fee("maxPriorityFeePerGas"))
            .transpose()?,
        blob_hashes: hashes.collect::<Result<_, _>>()?,
        max_fee_per_blob_gas: fee("maxFeePerBlobGas")?,
        authorization_list: authorizations.collect::<Result<_, _>>()?,
    })
}

fn authorization(
    item: &Value,
) -> Result<Either<SignedAuthorization, RecoveredAuthorization>, Trouble> {
    let inner = Authorization {
        chain_id: word(item, "chainId")?,
        address: Address::from_word(word(item, "address")?.into()),
        nonce: word(item, "nonce")?.saturating_to(),
    };
    let parity = if item.get("yParity").is_some() { "yParity" } else { "v" };
    let parity: u8 = word(item, parity)?.saturating_to();
    let signed = SignedAuthorization::new_unchecked(
        inner,
        parity,
        word(item, "r")?,
        word(item, "s")?,
    );
    Ok(Either::Right(authorized(signed)))
}
