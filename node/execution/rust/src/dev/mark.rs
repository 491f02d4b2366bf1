//! Impersonated transactions, which have a fixed marker as s and the sender's address
//! as r instead of a signature (`node/execution/dev.py`).

use std::sync::{Arc, LazyLock};

use alloy_primitives::{Address, B256, U256, keccak256};
use revm::context::TxEnv;

use crate::error::{Kind, Refusal};
use crate::machine::Fork;
use crate::rawtx::decode;
use crate::tx::{Checked, Tx, check_unsigned, refuse};

/// The marker. It is below half the curve order, so it is a well-formed s value.
static MARK: LazyLock<U256> =
    LazyLock::new(|| U256::from_be_bytes(keccak256("chandlery/impersonated/1").0) >> 2);

/// Checks an impersonated transaction, or returns `None` if it has no marker.
pub fn check_marked(raw: &[u8], fork: Fork) -> Option<Checked> {
    raw.ends_with(&MARK.to_be_bytes::<32>()).then(|| check(raw, fork).map(Arc::new))
}

fn check(raw: &[u8], fork: Fork) -> Result<Tx, Refusal> {
    let fields = decode(raw, fork.has_blobs)?;
    if fields.s != *MARK || fields.r.bit_len() > 160 {
        return refuse(Kind::BadSignature, "the impersonation marker is malformed");
    }
    check_unsigned(&fields.env, fork)?;
    let caller = Address::from_word(B256::from(fields.r));
    Ok(Tx::sent(raw, keccak256(raw), TxEnv { caller, ..fields.env }, true))
}
