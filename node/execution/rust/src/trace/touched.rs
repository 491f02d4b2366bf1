//! Reports the accounts and slots that a run touched, with their old and new values.
//!
//! Python builds geth's prestateTracer and `eth_simulateV1` from this report, so both
//! executors give the same results. The JSON is {"gas": gas before refunds, "accounts":
//! {address: {"before": account, "after": account or null, "slots": {slot: [before,
//! after]}}}}. An account is {"balance", "nonce", "code"} in hex, or null if it was
//! deleted.

mod naming;

use alloy_primitives::{Bytes, KECCAK256_EMPTY, U256, hex};
use revm::Database;
use revm::context::result::ResultAndState;
use revm::state::{Account, AccountInfo};
use serde_json::{Map, Value, json};

use crate::error::Fault;
pub use naming::{Naming, unread};

/// The tracer name that selects this report.
pub const NAME: &str = "touchTracer";

/// Returns the accounts and slots that a finished run referenced or changed. `before`
/// is the state that it started from.
pub fn touched<DB: Database>(
    before: &mut DB,
    ran: &ResultAndState,
    naming: &Naming,
) -> Result<Value, Fault> {
    let named = naming.accounts(&ran.state);
    let mut accounts = Map::new();
    for address in ran.state.keys().chain(&named) {
        let found = before.basic(*address).map_err(unread)?.unwrap_or_default();
        let found = shown(before, &found)?;
        let account = ran.state.get(address);
        let after = match account {
            None => found.clone(),
            Some(account) if account.is_selfdestructed() => Value::Null,
            Some(account) => shown(before, &account.info)?,
        };
        let slots = account.map_or_else(Map::new, |account| {
            slots(account, |slot| naming.has_slot(*address, slot))
        });
        if named.contains(address) || after != found || !slots.is_empty() {
            let entry = json!({"before": found, "after": after, "slots": slots});
            accounts.insert(format!("{address:#x}"), entry);
        }
    }
    let gas = ran.result.gas().total_gas_spent();
    Ok(json!({"gas": format!("{gas:#x}"), "accounts": accounts}))
}

/// Returns the old and new values of an account's referenced or changed slots.
fn slots(account: &Account, is_named: impl Fn(U256) -> bool) -> Map<String, Value> {
    let is_gone = account.is_selfdestructed();
    let pairs = account.storage.iter().filter_map(|(slot, value)| {
        let now = if is_gone { U256::ZERO } else { value.present_value };
        let was = value.original_value;
        let pair = json!([format!("{was:#x}"), format!("{now:#x}")]);
        (is_named(*slot) || was != now).then(|| (format!("{slot:#x}"), pair))
    });
    pairs.collect()
}

fn shown<DB: Database>(db: &mut DB, info: &AccountInfo) -> Result<Value, Fault> {
    let code = match &info.code {
        _ if info.code_hash == KECCAK256_EMPTY => Bytes::new(),
        Some(code) => code.original_bytes(),
        None => db.code_by_hash(info.code_hash).map_err(unread)?.original_bytes(),
    };
    Ok(json!({
        "balance": format!("{:#x}", info.balance),
        "nonce": format!("{:#x}", info.nonce),
        "code": hex::encode_prefixed(&code),
    }))
}
