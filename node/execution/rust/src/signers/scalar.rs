//! Scalar arithmetic modulo the curve order n, for the two scalars of a key recovery.

use alloy_primitives::{U256, uint};

use super::signature::{ORDER, Signed};

/// -1 / n modulo 2^64.
const ORDER_INVERSE: u64 = 0x4b0d_ff66_5588_b13f;
/// 2^512 modulo n.
const MONTGOMERY: U256 =
    uint!(0x9d671cd581c69bc5e697f5e45bcd07c6741496c20e7cf878896cf21467d7d140_U256);

/// The lattice of (a, b) with a + b * lambda = 0 modulo n: (A1, -B1) and (A2, A1) span it.
const A1: U256 = uint!(0x3086d221a7d46bcde86c90e49284eb15_U256);
const B1: U256 = uint!(0xe4437ed6010e88286f547fa90abfe4c3_U256);
const A2: U256 = uint!(0x114ca50f7a8e2f3f657c1108d9d44cfd8_U256);
/// 2^384 * A1 / n and 2^384 * B1 / n.
const G1: U256 =
    uint!(0x3086d221a7d46bcde86c90e49284eb153daa8a1471e8ca7fe893209a45dbb030_U256);
const G2: U256 =
    uint!(0xe4437ed6010e88286f547fa90abfe4c4221208ac9df506c61571b4ae8ac47f71_U256);

/// The width in bits of a half scalar.
pub const HALF_BITS: usize = 130;

/// An odd number k between -2^130 and 2^130, stored as (k + 2^130 - 1) / 2.
///
/// If the stored value is split into w-bit digits v, then k is the sum of 2^(w * i) *
/// (2 * v - 2^w + 1). Every term is an odd multiple, so none is zero.
#[derive(Clone, Copy, Default)]
pub struct Half([u64; 3]);

impl Half {
    fn new(k: U256) -> Option<Self> {
        let offset = (U256::ONE << HALF_BITS) - U256::ONE;
        let half: U256 = k.wrapping_add(offset) >> 1;
        let [a, b, c, _] = half.into_limbs();
        (k.bit(0) && half.bit_len() <= HALF_BITS).then_some(Self([a, b, c]))
    }

    /// Returns digit number `at`, for digits that are `bits` wide (at most 32).
    pub fn digit(&self, at: usize, bits: usize) -> usize {
        let (word, shift) = (at * bits / 64, at * bits % 64);
        let next = self.0.get(word + 1).copied().unwrap_or_default();
        let wide = u128::from(self.0[word]) | u128::from(next) << 64;
        (wide >> shift) as usize & ((1 << bits) - 1)
    }
}

/// Splits k into odd halves with k = k1 + k2 * lambda modulo n.
///
/// Subtracting lattice vectors from (k, 0) preserves that sum. The nearest multiples,
/// rounded either way, leave halves below |A1| + |A2| and |B1| + |A1|, which are below
/// 2^129. One rounding of the first vector makes k1 odd, since A1 is odd and A2 is
/// even. One rounding of the second then makes k2 odd, since A1 is odd.
fn split(k: U256) -> Option<[Half; 2]> {
    let quotient = |factor: U256| {
        let wide = k.widening_mul::<256, 4, 512, 8>(factor);
        U256::from_limbs([wide.as_limbs()[6], wide.as_limbs()[7], 0, 0])
    };
    let (first, second) = (quotient(G1), quotient(G2));
    let mut k1 =
        k.wrapping_sub(first.wrapping_mul(A1)).wrapping_sub(second.wrapping_mul(A2));
    let mut k2 = first.wrapping_mul(B1).wrapping_sub(second.wrapping_mul(A1));
    if !k1.bit(0) {
        (k1, k2) = (k1.wrapping_sub(A1), k2.wrapping_add(B1));
    }
    if !k2.bit(0) {
        (k1, k2) = (k1.wrapping_sub(A2), k2.wrapping_sub(A1));
    }
    Some([Half::new(k1)?, Half::new(k2)?])
}

/// Returns the Montgomery product a * b / 2^256 modulo n, for a and b below n.
fn redc(a: U256, b: U256) -> U256 {
    a.mul_redc(b, ORDER, ORDER_INVERSE)
}

/// The two scalars of a sum of a point and the generator. For key recovery they are s /
/// r for the point R and -hash / r for the generator.
#[derive(Clone, Copy, Default)]
pub struct Factors {
    pub point: [Half; 2],
    pub generator: [Half; 2],
}

/// Returns the scalars for verification: R = (r / s) * key + (hash / s) * generator.
pub fn factors_of_key(signed: &Signed) -> Option<Factors> {
    let inverse = signed.s.inv_mod(ORDER)?;
    let over_s = |number| split(redc(redc(number, inverse), MONTGOMERY));
    Some(Factors { point: over_s(signed.r)?, generator: over_s(hash_of(signed))? })
}

/// Returns the signed hash modulo n.
fn hash_of(signed: &Signed) -> U256 {
    let hash = U256::from_be_bytes(signed.hash.0);
    if hash < ORDER { hash } else { hash - ORDER }
}

/// Returns each signature's recovery scalars with one inversion. Needs 0 < r, s < n.
pub fn factors(signed: &[Signed]) -> Option<Vec<Factors>> {
    let mut product = U256::ONE;
    let before: Vec<U256> = signed
        .iter()
        .map(|one| {
            let before = product;
            product = redc(product, one.r);
            before
        })
        .collect();
    let mut inverse = product.inv_mod(ORDER)?;
    let mut factors = vec![Factors::default(); signed.len()];
    for ((one, before), factors) in signed.iter().zip(before).zip(&mut factors).rev() {
        // This is 2^256 / r, the Montgomery form of 1 / r.
        let inverted = redc(redc(inverse, before), MONTGOMERY);
        inverse = redc(inverse, one.r);
        let hash = hash_of(one);
        let negated = if hash.is_zero() { hash } else { ORDER - hash };
        factors.point = split(redc(one.s, inverted))?;
        factors.generator = split(redc(negated, inverted))?;
    }
    Some(factors)
}
