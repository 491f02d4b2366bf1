//! Signature parsing, and recovery of a single signer with libsecp256k1.

use alloy_primitives::{Address, B256, B512, U256, uint};
use revm::context_interface::transaction::{
    RecoveredAuthority, RecoveredAuthorization, SignedAuthorization,
};
use revm::precompile::secp256k1::ecrecover;

/// The order of the curve secp256k1.
pub const ORDER: U256 =
    uint!(0xfffffffffffffffffffffffffffffffebaaedce6af48a03bbfd25e8cd0364141_U256);
/// Half of the curve order, which is the upper bound of s (EIP-2).
pub const HALF_ORDER: U256 =
    uint!(0x7fffffffffffffffffffffffffffffff5d576e7357a4501ddfe92f46681b20a0_U256);

/// A signature whose r and s are above zero, r below the curve's order and s at most half
/// of it (EIP-2).
#[derive(Clone, Copy, Debug)]
pub struct Signed {
    pub r: U256,
    pub s: U256,
    /// Parity of y of the point whose x is r.
    pub is_odd: bool,
    pub hash: B256,
}

impl Signed {
    /// Parses r, s and the y parity, or returns `None` if one of them is out of range.
    pub fn parse(hash: B256, signature: &[u8; 65]) -> Option<Self> {
        let [r, s] = [0, 32].map(|at| U256::from_be_slice(&signature[at..at + 32]));
        let is_sound = !r.is_zero() && r < ORDER && !s.is_zero() && s <= HALF_ORDER;
        let parity = signature[64];
        (is_sound && parity <= 1).then_some(Self { r, s, is_odd: parity == 1, hash })
    }
}

/// Recovers the signer, or returns `None` if the signature is invalid.
pub fn recover(signed: &Signed) -> Option<Address> {
    let signature = B512::from_slice(
        &[signed.r.to_be_bytes::<32>(), signed.s.to_be_bytes()].concat(),
    );
    let word = ecrecover(&signature, signed.is_odd.into(), &signed.hash).ok()?;
    Some(Address::from_word(word))
}

/// Recovers the signer of an EIP-7702 authorization in advance. revm would otherwise
/// recover it in every run, several times more slowly.
pub fn authorized(signed: SignedAuthorization) -> RecoveredAuthorization {
    let is_sound = signed.y_parity() <= 1 && signed.s() <= HALF_ORDER;
    let signer = is_sound.then(|| {
        let (r, s, hash) = (signed.r(), signed.s(), signed.signature_hash());
        recover(&Signed { r, s, is_odd: signed.y_parity() == 1, hash })
    });
    let authority = match signer.flatten() {
        Some(signer) => RecoveredAuthority::Valid(signer),
        None => RecoveredAuthority::Invalid,
    };
    RecoveredAuthorization::new_unchecked(signed.strip_signature(), authority)
}
