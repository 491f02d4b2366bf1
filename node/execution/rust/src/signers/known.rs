//! Whoever signs again and again, as validators do, is recognised by the key: that takes a
//! quarter of the time in which a stranger is found.
//!
//! A signature is the key's if the point that follows from the key and the hash is the one
//! whose x is r; then it is also the key that follows from the signature.

use std::sync::{Arc, Mutex, PoisonError};

use alloy_primitives::Address;

use super::keys::{addresses_of, keys_of};
use super::lanes::compiled;
use super::point::Comb;
use super::scalar::factors_of_key;
use super::signature::Signed;

/// 4 MB of them.
const KEPT: usize = 128;

/// The newest last.
static KNOWN: Mutex<Vec<(Address, Arc<Comb>)>> = Mutex::new(Vec::new());

/// Who signed, if there is no doubt. Whom one expected rightly is known from then on.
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

/// Whether the signature is without doubt that of the comb's key.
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
