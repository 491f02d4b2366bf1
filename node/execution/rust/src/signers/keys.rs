//! Recovers the public keys of many signatures, N at a time.

use alloy_primitives::{Address, B256};

use super::lanes::compiled;
use super::point::{self, Plain};
use super::scalar;
use super::signature::Signed;
use crate::keccak::hash_all;

/// Returns the address of each recovered public key.
pub fn addresses_of(keys: &[Option<Plain>]) -> Vec<Option<Address>> {
    let bytes = |key: &Plain| B256::from(key[0]).concat_const::<32, 64>(key[1].into());
    let found: Vec<_> = keys.iter().flatten().map(bytes).collect();
    let mut addresses = hash_all(&found).into_iter().map(Address::from_word);
    keys.iter().map(|key| key.and_then(|_| addresses.next())).collect()
}

/// Recovers each signature's public key, or `None` where libsecp256k1 must decide.
pub fn keys_of<const N: usize>(signed: &[Signed]) -> Vec<Option<Plain>> {
    let Some(factors) = scalar::factors(signed) else {
        return vec![None; signed.len()];
    };
    // An incomplete group repeats its last signature.
    let group = |at: usize| {
        std::array::from_fn::<usize, N, _>(|lane| (N * at + lane).min(signed.len() - 1))
    };
    let (keys, are_points): (Vec<_>, Vec<_>) = (0..signed.len().div_ceil(N))
        .map(|at| {
            let group = group(at);
            let r = group.map(|at| signed[at].r);
            let is_odd = group.map(|at| signed[at].is_odd);
            compiled!(N, point::keys(r, is_odd, group.map(|at| &factors[at])))
        })
        .unzip();
    let found = compiled!(N, point::coordinates(&keys)).into_iter().flatten();
    let are_points = are_points.into_iter().flatten();
    let sound = found.zip(are_points).map(|(key, is_point)| key.filter(|_| is_point));
    sound.take(signed.len()).collect()
}
