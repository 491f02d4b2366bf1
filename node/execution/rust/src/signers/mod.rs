//! Batched signer recovery: four signatures at a time with AVX2, or eight with AVX-512.
//!
//! The results are the same as libsecp256k1's, which handles every unusual case: r is
//! not the x of a point, an addition hits an exceptional case, or a key is not on the
//! curve. All inputs are public, so the code need not run in constant time.
//!
//! The key is Q = (s * R - hash * G) / r. The curve's endomorphism splits each of the
//! two scalars in half (Gallant, Lambert, Vanstone 2001), so all four halves share 125
//! doublings.

#[cfg(target_arch = "x86_64")]
mod field;
#[cfg(target_arch = "x86_64")]
mod keys;
#[cfg(target_arch = "x86_64")]
mod known;
#[cfg(target_arch = "x86_64")]
mod lanes;
#[cfg(target_arch = "x86_64")]
mod point;
#[cfg(target_arch = "x86_64")]
mod scalar;
mod signature;
#[cfg(all(test, target_arch = "x86_64"))]
mod tests;

use alloy_primitives::Address;

use crate::simd::{Level, VectorCode};
pub use signature::{HALF_ORDER, ORDER, Signed, authorized, recover};

pub static VECTOR_CODE: VectorCode = VectorCode::new("signatures", passes_self_test);

/// Minimum batch size for eight lanes, since AVX-512 slows some CPUs' clocks for a
/// while.
#[cfg(target_arch = "x86_64")]
const MANY: usize = 13;

/// Recovers the signer of each signature, or `None` if the signature is invalid.
pub fn recover_all(signed: &[Signed]) -> Vec<Option<Address>> {
    recover_all_at(VECTOR_CODE.level(), signed)
}

/// Works like `recover_all` at a given level, which the processor must support.
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
fn recover_all_at(level: Level, signed: &[Signed]) -> Vec<Option<Address>> {
    let mut signers = vec![None; signed.len()];
    #[cfg(target_arch = "x86_64")]
    if signed.len() >= MANY && level == Level::Avx512 {
        signers = keys::addresses_of(&keys::keys_of::<8>(signed));
    } else if signed.len() > 1 && level >= Level::Avx2 {
        signers = keys::addresses_of(&keys::keys_of::<4>(signed));
    }
    for (signer, signed) in signers.iter_mut().zip(signed) {
        if signer.is_none() {
            *signer = recover(signed);
        }
    }
    signers
}

/// Recovers the signer of one signature, which is faster if the signer is `likely`.
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
pub fn recover_from(likely: Address, signed: &Signed) -> Option<Address> {
    #[cfg(target_arch = "x86_64")]
    if VECTOR_CODE.level() >= Level::Avx2 {
        return known::signer(likely, signed).or_else(|| recover(signed));
    }
    recover(signed)
}

/// Whether the vector code of a supported level finds the keys of fixed signatures, and
/// recognises a known key, as libsecp256k1 does.
#[cfg(target_arch = "x86_64")]
fn passes_self_test(level: Level) -> bool {
    use alloy_primitives::{U256, keccak256};

    assert!(level >= Level::Avx2 && level.is_supported());
    let signed: Vec<Signed> = (0..8_u8)
        .map(|seed| {
            let [r, s] =
                [0, 1].map(|part| U256::from_be_bytes(keccak256([seed, part]).0));
            let (is_odd, hash) = (seed % 2 == 0, keccak256([seed]));
            Signed { r: r >> 1, s: s >> 2, is_odd, hash }
        })
        .collect();
    let keys = match level {
        Level::Avx512 => keys::keys_of::<8>(&signed),
        _ => keys::keys_of::<4>(&signed),
    };
    let address_of = |key: [U256; 2]| {
        Address::from_word(keccak256(key.map(|it| it.to_be_bytes::<32>()).concat()))
    };
    let mut pairs = signed.iter().zip(keys);
    let agree =
        pairs.clone().all(|(signed, key)| key.map(address_of) == recover(signed));
    let Some((signed, Some(key))) = pairs.find(|(_, key)| key.is_some()) else {
        return false;
    };
    let (comb, other) =
        (point::Comb::new(key), Signed { is_odd: !signed.is_odd, ..*signed });
    agree && known::is_by(&comb, signed) && !known::is_by(&comb, &other)
}

#[cfg(not(target_arch = "x86_64"))]
fn passes_self_test(_: Level) -> bool {
    false
}
