//! Arithmetic modulo p = 2^256 - 2^32 - 977 on N numbers, one per 64-bit SIMD lane.
//!
//! A number has eight limbs of 29 bits and a top limb of 24. Limbs may exceed their
//! width until the next multiplication: at magnitude m they are below m * (2^29 +
//! 2^12), and the top limb is below m * (2^24 + 2^12). A product has magnitude 1. Each
//! function documents the magnitudes that it requires to rule out 64-bit overflow and
//! negative differences.

use std::array::from_fn;

use alloy_primitives::{U256, uint};

use super::lanes::{Lanes, compiled};

/// The field's order.
pub const P: U256 =
    uint!(0xfffffffffffffffffffffffffffffffffffffffffffffffffffffffefffffc2f_U256);
pub const LIMBS: usize = 9;
const BITS: usize = 29;
const MASK: u64 = (1 << BITS) - 1;
const TOP_MASK: u64 = (1 << (256 - 8 * BITS)) - 1;
/// Used for reduction: 2^256 = 2^32 + FOLD modulo p, and 2^32 is 8 in limb 1.
const FOLD: u64 = 977;

/// N numbers modulo p.
#[derive(Clone, Copy)]
#[repr(align(64))]
pub struct Field<const N: usize>([Lanes<N>; LIMBS]);

/// Splits a number into normalized limbs.
pub const fn limbs(number: U256) -> [u64; LIMBS] {
    let words = number.as_limbs();
    let mut limbs = [0; LIMBS];
    let mut at = 0;
    while at < LIMBS {
        let (word, shift) = (at * BITS / 64, at * BITS % 64);
        limbs[at] = words[word] >> shift;
        if shift > 64 - BITS && word < 3 {
            limbs[at] |= words[word + 1] << (64 - shift);
        }
        limbs[at] &= MASK;
        at += 1;
    }
    limbs
}

/// Converts limbs of magnitude at most 8 to a number below p.
fn number(mut limbs: [u64; LIMBS]) -> U256 {
    // The first round leaves at most one bit above the 256th. The second leaves none,
    // because a number that overflowed is now small. The third normalizes the limbs.
    for _ in 0..3 {
        let mut carry = 0;
        for limb in &mut limbs[..LIMBS - 1] {
            carry += *limb;
            *limb = carry & MASK;
            carry >>= BITS;
        }
        carry += limbs[LIMBS - 1];
        limbs[LIMBS - 1] = carry & TOP_MASK;
        carry >>= 24;
        limbs[0] += carry * FOLD;
        limbs[1] += carry << 3;
    }
    let mut words = [0; 4];
    for (at, limb) in limbs.into_iter().enumerate() {
        let (word, shift) = (at * BITS / 64, at * BITS % 64);
        words[word] |= limb << shift;
        if shift > 64 - BITS && word < 3 {
            words[word + 1] |= limb >> (64 - shift);
        }
    }
    U256::from_limbs(words).reduce_mod(P)
}

/// Multiplies a by b, reading b directly from memory unless `LOADED` is set.
#[inline(always)]
fn times<const LOADED: bool, const N: usize>(a: Lanes<N>, b: &Lanes<N>) -> Lanes<N> {
    if LOADED { a.times(*b) } else { a.times_stored(b) }
}

/// Returns the sum of the partial products for limb K of a * b.
#[inline(always)]
fn products<const K: usize, const N: usize>(a: &Field<N>, b: &Field<N>) -> Lanes<N> {
    let (first, end) = (K.saturating_sub(LIMBS - 1), LIMBS.min(K + 1));
    let mut sum = times::<false, N>(a.0[first], &b.0[K - first]);
    for at in first + 1..end {
        sum = sum + times::<false, N>(a.0[at], &b.0[K - at]);
    }
    sum
}

/// Returns limb K of m * a^2 for a small m, where `once` is m * a and `twice` is 2 * m
/// * a.
#[inline(always)]
fn squares<const K: usize, const LOADED: bool, const N: usize>(
    once: &Field<N>,
    twice: &Field<N>,
    a: &Field<N>,
) -> Lanes<N> {
    let first = K.saturating_sub(LIMBS - 1);
    let mut sum = if K.is_multiple_of(2) {
        times::<LOADED, N>(once.0[K / 2], &a.0[K / 2])
    } else {
        times::<LOADED, N>(twice.0[first], &a.0[K - first])
    };
    for at in first + K % 2..K.div_ceil(2) {
        sum = sum + times::<LOADED, N>(twice.0[at], &a.0[K - at]);
    }
    sum
}

/// Adds limb K of `plus` to `sum`, unless K is an upper limb that the reduction folds.
#[inline(always)]
fn with<const K: usize, const N: usize>(sum: Lanes<N>, plus: &Field<N>) -> Lanes<N> {
    if K < LIMBS { sum + plus.0[K] } else { sum }
}

/// Reduces a 17-limb number whose limb K is the given expression. Limbs 0 to 15 must be
/// below 2^64 - 2^46, and limb 16 below 2^51.
///
/// Limb 9 starts at 2^261, which is 2^37 + 32 * 977 modulo p. Each upper limb is
/// normalized, multiplied by that constant and added to the lower limbs as they are
/// normalized. Limb 8 is normalized first, so that the final excess above 256 bits is
/// small.
macro_rules! reduced {
    ($k:ident => $sum:expr) => {
        reduced!($k, $sum, 0 9, 1 10, 2 11, 3 12, 4 13, 5 14, 6 15, 7 16)
    };
    ($k:ident, $sum:expr, $($low:literal $high:literal),*) => {{
        let mask = Lanes::splat(MASK);
        let fold = Lanes::splat(FOLD << 5);
        let mut limbs = [mask; LIMBS];
        let mut upper = {
            const $k: usize = 8;
            $sum
        };
        let eighth = upper & mask;
        upper = upper >> 29;
        let mut lower = Lanes::splat(0);
        $(
            upper = upper + {
                const $k: usize = $high;
                $sum
            };
            let cut = upper & mask;
            upper = upper >> 29;
            lower = lower + {
                const $k: usize = $low;
                $sum
            };
            lower = lower + cut.times(fold);
            limbs[$low] = lower & mask;
            lower = lower >> 29;
            lower = lower + (cut << 8);
        )*
        lower = lower + upper.times(fold);
        lower = lower + eighth;
        limbs[8] = lower & Lanes::splat(TOP_MASK);
        lower = lower >> 24;
        // The excess at 2^256 is lower + 2^13 * upper, with upper < 2^23 and lower <
        // 2^15.
        let over = lower + (upper << 13);
        let mut first = lower.times(Lanes::splat(FOLD));
        let fold = Lanes::splat(FOLD << 13);
        first = first + upper.times(fold);
        first = first + limbs[0];
        limbs[0] = first & mask;
        let mut second = limbs[1] + (over << 3);
        second = second + (first >> 29);
        limbs[1] = second & mask;
        limbs[2] = limbs[2] + (second >> 29);
        Field(limbs)
    }};
}

/// Builds an array by evaluating the expression for each index `at`.
///
/// This is a loop because `array::from_fn` and its closure are compiled without the CPU
/// features, which could cost a function call per entry.
macro_rules! each {
    ($at:ident => $entry:expr) => {{
        let mut entries = [Lanes::splat(0); LIMBS];
        for $at in 0..LIMBS {
            entries[$at] = $entry;
        }
        entries
    }};
}

impl<const N: usize> Field<N> {
    /// Puts the same number in every lane.
    #[inline(always)]
    pub fn splat(number: U256) -> Self {
        let limbs = limbs(number);
        Self(each!(at => Lanes::splat(limbs[at])))
    }

    #[inline(always)]
    pub fn new(numbers: [U256; N]) -> Self {
        let limbs = numbers.map(limbs);
        Self(each!(at => Lanes(from_fn(|lane| limbs[lane][at]))))
    }

    /// Returns each lane's number, reduced below p. The magnitude must be at most 8.
    pub fn numbers(&self) -> [U256; N] {
        from_fn(|lane| number(from_fn(|at| self.0[at].0[lane])))
    }

    /// Returns self * other. The product of the magnitudes must be at most 7.
    #[inline(always)]
    pub fn mul(&self, other: &Self) -> Self {
        compiled!(N, reduced!(K => products::<K, N>(self, other)))
    }

    /// Returns self * other + plus. The factors' magnitudes must multiply to at most 7,
    /// and the magnitude of `plus` must be at most 8.
    #[inline(always)]
    pub fn mul_add(&self, other: &Self, plus: &Self) -> Self {
        compiled!(N, reduced!(K => with::<K, N>(products::<K, N>(self, other), plus)))
    }

    /// Returns a * b + c * d. The two products of magnitudes must add up to at most 7.
    #[inline(always)]
    pub fn sum_of_products(a: &Self, b: &Self, c: &Self, d: &Self) -> Self {
        compiled!(N, reduced!(K => products::<K, N>(a, b) + products::<K, N>(c, d)))
    }

    /// Returns self^2. The magnitude must be at most 2.
    #[inline(always)]
    pub fn square(&self) -> Self {
        compiled!(N, {
            let twice = self.add(self);
            reduced!(K => squares::<K, false, N>(self, &twice, self))
        })
    }

    /// Squares the number `times` times. The magnitude must be at most 2.
    #[inline(always)]
    fn squared(&self, times: usize) -> Self {
        compiled!(N, {
            let mut power = *self;
            for _ in 0..times {
                let twice = power.add(&power);
                power = reduced!(K => squares::<K, true, N>(&power, &twice, &power));
            }
            power
        })
    }

    /// Returns self^2 + plus. The magnitudes must be at most 2 and 8, respectively.
    #[inline(always)]
    pub fn square_add(&self, plus: &Self) -> Self {
        compiled!(N, {
            let twice = self.add(self);
            reduced!(K => with::<K, N>(squares::<K, false, N>(self, &twice, self), plus))
        })
    }

    /// Returns 3 * self^2. The magnitude must be 1.
    #[inline(always)]
    pub fn square_tripled(&self) -> Self {
        compiled!(N, {
            let twice = self.add(self);
            let (thrice, six) = (twice.add(self), twice.add(&twice).add(&twice));
            reduced!(K => squares::<K, false, N>(&thrice, &six, self))
        })
    }

    /// Returns self + other, whose magnitude is the sum of both magnitudes.
    #[inline(always)]
    pub fn add(&self, other: &Self) -> Self {
        Self(each!(at => self.0[at] + other.0[at]))
    }

    /// Returns self - other and adds M to the magnitude. That of `other` must be below
    /// M.
    #[inline(always)]
    pub fn sub<const M: u64>(&self, other: &Self) -> Self {
        self.add(&other.neg::<M>())
    }

    /// Returns M * p - self, with magnitude M. The input's magnitude must be below M.
    #[inline(always)]
    pub fn neg<const M: u64>(&self) -> Self {
        let p = const { limbs(P) };
        Self(each!(at => {
            Lanes::splat(M * p[at]) - self.0[at]
        }))
    }

    /// Propagates carries to reduce a magnitude of at most 4 to 1.
    #[inline(always)]
    pub fn carried(&self) -> Self {
        let mask = Lanes::splat(MASK);
        let over = self.0[8] >> 24;
        let fold = over.times(Lanes::splat(FOLD));
        let mut limbs = each!(at => self.0[at] & mask);
        limbs[8] = self.0[8] & Lanes::splat(TOP_MASK);
        for at in 1..LIMBS {
            let carry = self.0[at - 1] >> 29;
            limbs[at] = limbs[at] + carry;
        }
        limbs[0] = limbs[0] + fold;
        limbs[1] = limbs[1] + (over << 3);
        Self(limbs)
    }

    /// Selects `other` in the lanes where `is_other` is true, and `self` in the rest.
    #[inline(always)]
    pub fn or(&self, other: &Self, is_other: [bool; N]) -> Self {
        let mask = Lanes(is_other.map(|lane| u64::from(lane).wrapping_neg()));
        Self(each!(at => self.0[at] + ((other.0[at] - self.0[at]) & mask)))
    }

    /// Returns self^(2^223 - 1), self^(2^22 - 1) and self^3, for `sqrt` and `invert`.
    #[inline(always)]
    fn ones(&self) -> [Self; 3] {
        let two = self.square().mul(self);
        let three = two.square().mul(self);
        let six = three.squared(3).mul(&three);
        let nine = six.squared(3).mul(&three);
        let eleven = nine.squared(2).mul(&two);
        let twenty_two = eleven.squared(11).mul(&eleven);
        let forty_four = twenty_two.squared(22).mul(&twenty_two);
        let eighty_eight = forty_four.squared(44).mul(&forty_four);
        let most = eighty_eight.squared(88).mul(&eighty_eight);
        let most = most.squared(44).mul(&forty_four).squared(3).mul(&three);
        [most, twenty_two, two]
    }

    /// Returns self^((p + 1) / 4), a square root if one exists. The magnitude must be
    /// 1.
    #[inline(always)]
    pub fn sqrt(&self) -> Self {
        let [most, twenty_two, two] = self.ones();
        most.squared(23).mul(&twenty_two).squared(6).mul(&two).squared(2)
    }

    /// Returns self^(p - 2), which is the inverse, or 0 for 0. The magnitude must be 1.
    #[inline(always)]
    pub fn invert(&self) -> Self {
        let [most, twenty_two, two] = self.ones();
        let most = most.squared(23).mul(&twenty_two).squared(5).mul(self);
        most.squared(3).mul(&two).squared(2).mul(self)
    }

    /// Swaps lanes that are `distance` apart, which must be a power of two.
    #[inline(always)]
    pub fn swapped(&self, distance: usize) -> Self {
        Self(each!(at => Lanes(from_fn(|lane| self.0[at].0[lane ^ distance]))))
    }

    /// Unpacks x and y from one table entry per lane.
    #[inline(always)]
    pub fn pair(entries: [&Packed; N]) -> [Self; 2] {
        let low = Lanes::splat(u32::MAX.into());
        let words = each!(at => Lanes(from_fn(|lane| entries[lane][at])));
        let x = each!(at => words[at] & low);
        let y = each!(at => words[at] >> 32);
        [Self(x), Self(y)]
    }

    /// Packs each lane's x and y into a table entry. The magnitudes must be at most 7.
    #[inline(always)]
    pub fn packed(x: &Self, y: &Self) -> [Packed; N] {
        let words = each!(at => x.0[at] + (y.0[at] << 32));
        from_fn(|lane| from_fn(|at| words[at].0[lane]))
    }
}

/// A table entry with the limbs of x in the low 32 bits and those of y in the high 32.
pub type Packed = [u64; LIMBS];
