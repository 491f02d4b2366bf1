//! Encodes a block's receipts as the JSON of `eth_getBlockReceipts`.
//!
//! Clients read the receipts of every block. Formatting an order's receipt in Python
//! costs as much as executing the order; here it takes a few microseconds.
//! `node/rpc/formats.py` defines the fields, and a test checks that both
//! implementations agree.

use alloy_primitives::{Address, B256};
use alloy_rlp::{Decodable, Header};

use crate::json::{Object, write_data};
use crate::keccak::hash_all;
use crate::rawtx::{Fields, decode};

/// The block header fields that appear in receipts.
pub struct Place {
    pub number: u64,
    pub digest: B256,
    pub timestamp: u64,
    pub base_fee: u128,
}

/// Returns the JSON array of a block's receipts, or an error message for malformed
/// input.
pub fn json(
    place: &Place,
    raws: &[&[u8]],
    receipts: &[&[u8]],
    senders: &[Address],
) -> Result<Vec<u8>, String> {
    if raws.len() != receipts.len() || raws.len() != senders.len() {
        return Err("as many receipts and senders as transactions".into());
    }
    let room = |receipt: &&[u8]| 1_024 + 4 * receipt.len();
    let mut out = Vec::with_capacity(receipts.iter().map(room).sum());
    let (mut gas, mut logs) = (0, 0);
    let hashes = hash_all(raws);
    out.push(b'[');
    for (at, (raw, receipt)) in raws.iter().zip(receipts).enumerate() {
        if at > 0 {
            out.push(b',');
        }
        let fields = decode(raw, false)
            .map_err(|refusal| format!("transaction {at}: {refusal}"))?;
        let receipt =
            Receipt::read(receipt).map_err(|error| format!("receipt {at}: {error}"))?;
        let mut object = Object::begin(&mut out);
        let origin = (hashes[at], at);
        outline(&mut object, place, origin, (&fields, &senders[at]));
        object.number("status", u64::from(receipt.succeeded));
        object.number("cumulativeGasUsed", receipt.gas);
        object.number("gasUsed", receipt.gas.saturating_sub(gas));
        object.data("logsBloom", receipt.bloom);
        object.name("logs");
        object.out.push(b'[');
        let count = write_logs(object.out, place, origin, receipt.logs, logs)
            .map_err(|error| format!("receipt {at}: {error}"))?;
        object.out.push(b']');
        object.end();
        (gas, logs) = (receipt.gas, logs + count);
    }
    out.push(b']');
    Ok(out)
}

/// Writes the receipt fields that come from the transaction.
fn outline(
    object: &mut Object<'_>,
    place: &Place,
    (hash, at): (B256, usize),
    (fields, sender): (&Fields, &Address),
) {
    let env = &fields.env;
    let to = env.kind.to();
    let created = to.is_none().then(|| sender.create(env.nonce));
    let priority = env.gas_priority_fee.unwrap_or(env.gas_price);
    let price = env.gas_price.min(place.base_fee.saturating_add(priority));
    object.number("type", u64::from(env.tx_type));
    object.data("transactionHash", hash.as_slice());
    object.number("transactionIndex", at as u64);
    object.data("blockHash", place.digest.as_slice());
    object.number("blockNumber", place.number);
    object.data("from", sender.as_slice());
    object.maybe("to", to.map(|at| at.as_slice()));
    object.maybe("contractAddress", created.as_ref().map(|at| at.as_slice()));
    object.number("effectiveGasPrice", price);
}

type Rlp<T> = alloy_rlp::Result<T>;

/// A decoded receipt; `logs` is the payload of the RLP list of logs.
struct Receipt<'a> {
    succeeded: bool,
    gas: u64,
    bloom: &'a [u8],
    logs: &'a [u8],
}

impl<'a> Receipt<'a> {
    fn read(raw: &'a [u8]) -> Rlp<Self> {
        let is_typed = raw.first().is_some_and(|first| *first < 0xc0);
        let mut rest = if is_typed { &raw[1..] } else { raw };
        let from = &mut Header::decode_bytes(&mut rest, true)?;
        Ok(Self {
            succeeded: u64::decode(from)? == 1,
            gas: u64::decode(from)?,
            bloom: Header::decode_bytes(from, false)?,
            logs: Header::decode_bytes(from, true)?,
        })
    }
}

/// Writes a receipt's logs and returns their number.
fn write_logs(
    out: &mut Vec<u8>,
    place: &Place,
    (transaction, at): (B256, usize),
    mut logs: &[u8],
    before: u64,
) -> Rlp<u64> {
    let mut count = 0;
    while !logs.is_empty() {
        let from = &mut Header::decode_bytes(&mut logs, true)?;
        if count > 0 {
            out.push(b',');
        }
        let mut object = Object::begin(out);
        object.data("address", Header::decode_bytes(from, false)?);
        let mut topics = Header::decode_bytes(from, true)?;
        object.name("topics");
        let mut separator = b'[';
        while !topics.is_empty() {
            object.out.push(separator);
            write_data(object.out, Header::decode_bytes(&mut topics, false)?);
            separator = b',';
        }
        object.out.extend_from_slice(if separator == b'[' { b"[]" } else { b"]" });
        object.data("data", Header::decode_bytes(from, false)?);
        object.number("blockNumber", place.number);
        object.data("blockHash", place.digest.as_slice());
        object.number("blockTimestamp", place.timestamp);
        object.data("transactionHash", transaction.as_slice());
        object.number("transactionIndex", at as u64);
        object.number("logIndex", before + count);
        object.plain("removed", false);
        object.end();
        count += 1;
    }
    Ok(count)
}
