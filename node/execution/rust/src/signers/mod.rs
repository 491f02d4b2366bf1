//! Who signed, for many signatures at once: four at a time where the machine has AVX2,
//! eight with AVX-512.
//!
//! libsecp256k1 is right, this is fast, and they give the same answers: whatever is
//! unusual here (r is no point's x, a sum met one of its exceptions, a key is not on the
//! curve) is asked there. All inputs are public, so that nothing has to take constant time.
//!
//! The key is Q = (s * R - hash * G) / r. Each of the two factors is split in halves by
//! the curve's endomorphism (Gallant, Lambert, Vanstone 2001), so that 125 doublings serve
//! all four.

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

pub use signature::{HALF_ORDER, ORDER, Signed, authorized, recover};

/// Fewer are not worth eight lanes, for which some processors lower their clock a while.
#[cfg(target_arch = "x86_64")]
const MANY: usize = 13;

/// Who signed each, or nobody.
pub fn recover_all(signed: &[Signed]) -> Vec<Option<Address>> {
    let mut signers = vec![None; signed.len()];
    #[cfg(target_arch = "x86_64")]
    if signed.len() >= MANY && lanes::is_supported::<8>() {
        signers = keys::addresses_of(&keys::keys_of::<8>(signed));
    } else if signed.len() > 1 && lanes::is_supported::<4>() {
        signers = keys::addresses_of(&keys::keys_of::<4>(signed));
    }
    for (signer, signed) in signers.iter_mut().zip(signed) {
        if signer.is_none() {
            *signer = recover(signed);
        }
    }
    signers
}

/// Who signed, or nobody: sooner if it is whom one expects.
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
pub fn recover_from(likely: Address, signed: &Signed) -> Option<Address> {
    #[cfg(target_arch = "x86_64")]
    if lanes::is_supported::<4>() {
        return known::signer(likely, signed).or_else(|| recover(signed));
    }
    recover(signed)
}
