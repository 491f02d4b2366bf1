//! Verifies the signatures of frequent signers, such as validators, against cached
//! public keys. This takes a quarter of the time of a full recovery.
//!
//! A signature belongs to a key if the point computed from the key and the hash is the
//! signature's point R. Recovery would then yield the same key.

use std::sync::{Arc, Mutex, PoisonError};

use alloy_primitives::Address;

use super::keys::{addresses_of, keys_of};
use super::lanes::compiled;
use super::point::Comb;
use super::scalar::factors_of_key;
use super::signature::Signed;

/// Maximum number of cached keys, whose tables take 4 MB in total.
const KEPT: usize = 128;

/// The cached keys, oldest first.
static KNOWN: Mutex<Vec<(Address, Arc<Comb>)>> = Mutex::new(Vec::new());

/// Returns the signer, or `None` if libsecp256k1 must decide. If the signer is
/// `likely`, its key is cached.
pub fn signer(likely: Address, signed: &Signed) -> Option<Address> {
    let Some(comb) = comb_of(likely) else {
        let key = keys_of::<4>(&[*signed])[0]?;
        let signer = addresses_of(&[Some(key)])[0]?;
        if signer == likely {
            keep(likely, Comb::new(key));
        }
        return Some(signer);
    };
    is_by(&comb, signed).then_some(likely)
}

/// Returns true if the signature was definitely made by the comb's key.
pub fn is_by(comb: &Comb, signed: &Signed) -> bool {
    let point = factors_of_key(signed).and_then(|it| compiled!(4, comb.sum(&it)));
    point.is_some_and(|[x, y]| x == signed.r && y.bit(0) == signed.is_odd)
}

fn comb_of(signer: Address) -> Option<Arc<Comb>> {
    let known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    known.iter().find(|(one, _)| *one == signer).map(|(_, comb)| comb.clone())
}

fn keep(signer: Address, comb: Comb) {
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    known.retain(|(one, _)| *one != signer);
    if known.len() == KEPT {
        known.remove(0);
    }
    known.push((signer, Arc::new(comb)));
}
