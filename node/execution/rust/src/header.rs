//! Headers and blocks in RLP (`node/chain/block.py`).

use std::ops::Range;

use alloy_primitives::{Address, B64, B256, Bloom, Bytes, U256, b256, keccak256};
use alloy_rlp::{Encodable, RlpDecodable, RlpEncodable};

use crate::block::Finished;
use crate::machine::Env;
use crate::trie::EMPTY_ROOT;

/// The SHA-256 of the empty string, which is this chain's fixed requests hash
/// (EIP-7685).
pub const EMPTY_REQUESTS: B256 =
    b256!("0xe3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
/// The hash of the empty RLP list, used because blocks have no ommers.
const EMPTY_OMMERS: B256 =
    b256!("0x1dcc4de8dec75d7aab85b567b6ccd41ad312451b948a7413f0a142fd40d49347");

/// The 21 fields of a Prague header, named as in `node/chain/block.py`.
#[derive(Clone, Debug, PartialEq, Eq, RlpDecodable, RlpEncodable)]
pub struct Fields {
    pub parent_hash: B256,
    pub ommers_hash: B256,
    pub coinbase: Address,
    pub state_root: B256,
    pub transactions_root: B256,
    pub receipts_root: B256,
    pub logs_bloom: Bloom,
    pub difficulty: U256,
    pub number: u64,
    pub gas_limit: u64,
    pub gas_used: u64,
    pub timestamp: u64,
    pub extra_data: Bytes,
    pub prev_randao: B256,
    pub nonce: B64,
    pub base_fee: u64,
    pub withdrawals_root: B256,
    pub blob_gas_used: u64,
    pub excess_blob_gas: u64,
    pub parent_beacon_root: B256,
    pub requests_hash: B256,
}

/// A header and its hash.
pub struct Header {
    pub inner: Fields,
    pub digest: B256,
}

impl Header {
    pub fn decode(raw: &[u8]) -> Result<Self, String> {
        let inner = alloy_rlp::decode_exact(raw).map_err(|error| {
            format!("the header is not decodable as the 21 fields of Prague: {error}")
        })?;
        Ok(Self { inner, digest: keccak256(raw) })
    }

    /// Creates the header for a finished execution.
    pub fn seal(
        parent_hash: B256,
        env: &Env,
        finished: &Finished,
        extra_data: Bytes,
    ) -> Self {
        let inner = Fields {
            parent_hash,
            ommers_hash: EMPTY_OMMERS,
            coinbase: env.coinbase,
            state_root: finished.state_root,
            transactions_root: finished.transactions_root,
            receipts_root: finished.receipts_root,
            logs_bloom: finished.results.bloom,
            difficulty: U256::ZERO,
            number: env.number,
            gas_limit: env.gas_limit,
            gas_used: finished.results.total_gas,
            timestamp: env.timestamp,
            extra_data,
            prev_randao: env.prev_randao,
            nonce: B64::ZERO,
            base_fee: env.base_fee,
            withdrawals_root: EMPTY_ROOT,
            blob_gas_used: finished.results.blob_gas,
            excess_blob_gas: env.excess_blob_gas,
            parent_beacon_root: B256::ZERO,
            requests_hash: EMPTY_REQUESTS,
        };
        let digest = keccak256(alloy_rlp::encode(&inner));
        Self { inner, digest }
    }

    pub fn env(&self) -> Env {
        Env {
            number: self.inner.number,
            timestamp: self.inner.timestamp,
            coinbase: self.inner.coinbase,
            gas_limit: self.inner.gas_limit,
            base_fee: self.inner.base_fee,
            prev_randao: self.inner.prev_randao,
            excess_blob_gas: self.inner.excess_blob_gas,
        }
    }

    /// Describes the header fields that differ from the execution result, in the same
    /// words as the reference executor. Returns an empty string if all fields match.
    pub fn differences(&self, finished: &Finished, extra_data: &Bytes) -> String {
        let claimed = &self.inner;
        let results = &finished.results;
        let mut wrong = Vec::new();
        let mut compare = |name: &str, actual: String, claim: String| {
            if actual != claim {
                wrong.push(format!("{name} is {actual}, not {claim}"));
            }
        };
        let text = |hash: B256| hash.to_string();
        compare("state root", text(finished.state_root), text(claimed.state_root));
        compare(
            "transactions root",
            text(finished.transactions_root),
            text(claimed.transactions_root),
        );
        compare(
            "receipts root",
            text(finished.receipts_root),
            text(claimed.receipts_root),
        );
        let bloom = |bloom: &Bloom| format!("of hash {}", keccak256(bloom));
        if results.bloom != claimed.logs_bloom {
            compare("logs bloom", bloom(&results.bloom), bloom(&claimed.logs_bloom));
        }
        compare(
            "gas used",
            results.total_gas.to_string(),
            claimed.gas_used.to_string(),
        );
        compare("extra data", extra_data.to_string(), claimed.extra_data.to_string());
        wrong.join(", ")
    }
}

/// A decoded block whose transactions are ranges within the input bytes.
pub struct Block {
    pub header: Header,
    pub transactions: Vec<Range<usize>>,
}

impl Block {
    pub fn decode(raw: &[u8]) -> Result<Self, String> {
        decode_block(raw)
            .map_err(|error| format!("the block is not decodable: {error}"))
    }

    /// Encodes a header and raw transactions as an RLP block.
    pub fn encode(header: &Header, raws: &[Bytes]) -> Vec<u8> {
        let size: usize = raws.iter().map(|raw| raw.len() + 5).sum();
        let mut transactions = Vec::with_capacity(size);
        for raw in raws {
            match raw.first() {
                // A legacy transaction is already an RLP list.
                Some(0xc0..) => transactions.extend_from_slice(raw),
                _ => raw.encode(&mut transactions),
            }
        }
        let mut payload = Vec::with_capacity(size + 700);
        header.inner.encode(&mut payload);
        list_head(transactions.len(), &mut payload);
        payload.append(&mut transactions);
        payload.extend_from_slice(&[0xc0, 0xc0]);
        let mut block = Vec::with_capacity(payload.len() + 5);
        list_head(payload.len(), &mut block);
        block.append(&mut payload);
        block
    }
}

fn list_head(payload_length: usize, out: &mut Vec<u8>) {
    alloy_rlp::Header { list: true, payload_length }.encode(out);
}

fn decode_block(raw: &[u8]) -> Result<Block, String> {
    let message = |error: alloy_rlp::Error| error.to_string();
    let mut rest = raw;
    let payload = alloy_rlp::Header::decode_bytes(&mut rest, true).map_err(message)?;
    if !rest.is_empty() {
        return Err("bytes after the block".into());
    }
    let mut from = payload;
    let header = item(&mut from)?;
    let header = Header::decode(header)?;
    let mut list = alloy_rlp::Header::decode_bytes(&mut from, true).map_err(message)?;
    if from != [0xc0, 0xc0] {
        return Err("ommers and withdrawals must be empty".into());
    }
    let mut transactions = Vec::new();
    while let Some(first) = list.first() {
        let bytes = match first {
            0xc0.. => item(&mut list)?,
            _ => alloy_rlp::Header::decode_bytes(&mut list, false).map_err(message)?,
        };
        let start = bytes.as_ptr() as usize - raw.as_ptr() as usize;
        transactions.push(start..start + bytes.len());
    }
    Ok(Block { header, transactions })
}

/// Splits off the next RLP item, including its length prefix.
fn item<'a>(from: &mut &'a [u8]) -> Result<&'a [u8], String> {
    let mut rest = *from;
    let head =
        alloy_rlp::Header::decode(&mut rest).map_err(|error| error.to_string())?;
    let size = from.len() - rest.len() + head.payload_length;
    let (item, after) = from.split_at_checked(size).ok_or("ends too early")?;
    *from = after;
    Ok(item)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an alloy header with a distinct value in every field, to detect swapped
    /// fields.
    fn theirs() -> alloy_consensus::Header {
        alloy_consensus::Header {
            parent_hash: B256::repeat_byte(1),
            ommers_hash: EMPTY_OMMERS,
            beneficiary: Address::repeat_byte(2),
            state_root: B256::repeat_byte(3),
            transactions_root: B256::repeat_byte(4),
            receipts_root: B256::repeat_byte(5),
            logs_bloom: Bloom::repeat_byte(6),
            difficulty: U256::from(7),
            number: 8,
            gas_limit: 9_000_000,
            gas_used: 10_000,
            timestamp: 1_111_111_111,
            extra_data: Bytes::from_static(b"twelve"),
            mix_hash: B256::repeat_byte(13),
            nonce: B64::repeat_byte(14),
            base_fee_per_gas: Some(15),
            withdrawals_root: Some(B256::repeat_byte(16)),
            blob_gas_used: Some(17),
            excess_blob_gas: Some(18),
            parent_beacon_block_root: Some(B256::repeat_byte(19)),
            requests_hash: Some(EMPTY_REQUESTS),
            ..Default::default()
        }
    }

    #[test]
    fn a_header_has_the_form_that_other_clients_give_it() {
        let raw = alloy_rlp::encode(theirs());
        let header = Header::decode(&raw).expect("21 fields");
        assert_eq!(alloy_rlp::encode(&header.inner), raw);
        assert_eq!(header.digest, theirs().hash_slow());
        let env = header.env();
        assert_eq!((env.number, env.timestamp), (8, 1_111_111_111));
        assert_eq!((env.gas_limit, env.base_fee), (9_000_000, 15));
        assert_eq!(env.coinbase, Address::repeat_byte(2));
        assert_eq!(env.prev_randao, B256::repeat_byte(13));
        assert_eq!(EMPTY_REQUESTS, alloy_eips::eip7685::EMPTY_REQUESTS_HASH);
        assert_eq!(EMPTY_OMMERS, alloy_consensus::EMPTY_OMMER_ROOT_HASH);
    }

    #[test]
    fn a_header_of_another_fork_is_refused() {
        let older = alloy_consensus::Header { requests_hash: None, ..theirs() };
        let digest = Some(B256::ZERO);
        let newer =
            alloy_consensus::Header { block_access_list_hash: digest, ..theirs() };
        for other in [older, newer] {
            let refused = Header::decode(&alloy_rlp::encode(other)).map(|_| ());
            assert!(refused.is_err_and(|why| why.contains("21 fields of Prague")));
        }
        let mut longer = alloy_rlp::encode(theirs());
        longer.push(0);
        assert!(Header::decode(&longer).is_err());
    }
}
