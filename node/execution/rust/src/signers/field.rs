//! Numbers modulo p = 2^256 - 2^32 - 977, N at a time: one in each 64-bit lane.
//!
//! A number has nine limbs of 29 bits, the last of 24. A limb may hold more than its bits
//! until the next multiplication: one of magnitude m is below m * (2^29 + 2^12), the last
//! one below m * (2^24 + 2^12). A product has magnitude 1. Comments say what a function asks
//! of magnitudes: no sum leaves its 64 bits then, and no difference falls below zero.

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
/// 2^256 = 2^32 + FOLD modulo p, and 2^32 is 8 in limb 1.
const FOLD: u64 = 977;

/// N numbers modulo p.
#[derive(Clone, Copy)]
#[repr(align(64))]
pub struct Field<const N: usize>([Lanes<N>; LIMBS]);

/// One number's limbs, all within their bits.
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

/// The number below p that these limbs, of any magnitude up to 8, are.
fn number(mut limbs: [u64; LIMBS]) -> U256 {
    // The first round leaves one bit above the 256th at most, the second none, since a
    // number that overflowed has become small; the third cuts the limbs to their bits.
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

/// a * b, and b stays in memory unless it is `LOADED`.
#[inline(always)]
fn times<const LOADED: bool, const N: usize>(a: Lanes<N>, b: &Lanes<N>) -> Lanes<N> {
    if LOADED { a.times(*b) } else { a.times_stored(b) }
}

/// The sum of the products that belong to limb K of a * b.
#[inline(always)]
fn products<const K: usize, const N: usize>(a: &Field<N>, b: &Field<N>) -> Lanes<N> {
    let (first, end) = (K.saturating_sub(LIMBS - 1), LIMBS.min(K + 1));
    let mut sum = times::<false, N>(a.0[first], &b.0[K - first]);
    for at in first + 1..end {
        sum = sum + times::<false, N>(a.0[at], &b.0[K - at]);
    }
    sum
}

/// The same of m * a^2 for a small m: `once` is m * a, `twice` is 2 * m * a.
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

/// `plus` where limb K is one of the result's, and zero for those that are folded.
#[inline(always)]
fn with<const K: usize, const N: usize>(sum: Lanes<N>, plus: &Field<N>) -> Lanes<N> {
    if K < LIMBS { sum + plus.0[K] } else { sum }
}

/// The number whose limb K, of 17, is the expression: below 2^64 - 2^46 in limbs 0 to 15
/// and below 2^51 in limb 16.
///
/// 2^261, where limb 9 begins, is 2^37 + 32 * 977 modulo p: each of the upper limbs, once
/// it is cut to its bits, goes times that to the lower ones while these are cut. Limb 8 is
/// cut first of all, so that what remains above the 256th bit at the end is small.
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
        // lower + 2^13 * upper is left, at 2^256; upper is below 2^23, lower below 2^15.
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

/// The array whose entry `at` is the expression.
///
/// A loop: `array::from_fn` and its closure lack the processor's features, so that each
/// entry may cost a call.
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
    /// The same number in every lane.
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

    /// The numbers below p; any magnitude up to 8.
    pub fn numbers(&self) -> [U256; N] {
        from_fn(|lane| number(from_fn(|at| self.0[at].0[lane])))
    }

    /// Magnitudes whose product is at most 7.
    #[inline(always)]
    pub fn mul(&self, other: &Self) -> Self {
        compiled!(N, reduced!(K => products::<K, N>(self, other)))
    }

    /// self * other + plus. Magnitudes whose product is at most 7, and at most 8.
    #[inline(always)]
    pub fn mul_add(&self, other: &Self, plus: &Self) -> Self {
        compiled!(N, reduced!(K => with::<K, N>(products::<K, N>(self, other), plus)))
    }

    /// a * b + c * d. Magnitudes whose products are at most 7 together.
    #[inline(always)]
    pub fn sum_of_products(a: &Self, b: &Self, c: &Self, d: &Self) -> Self {
        compiled!(N, reduced!(K => products::<K, N>(a, b) + products::<K, N>(c, d)))
    }

    /// Magnitude at most 2.
    #[inline(always)]
    pub fn square(&self) -> Self {
        compiled!(N, {
            let twice = self.add(self);
            reduced!(K => squares::<K, false, N>(self, &twice, self))
        })
    }

    /// Squared so many times. Magnitude at most 2.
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

    /// self^2 + plus. Magnitudes at most 2, and at most 8.
    #[inline(always)]
    pub fn square_add(&self, plus: &Self) -> Self {
        compiled!(N, {
            let twice = self.add(self);
            reduced!(K => with::<K, N>(squares::<K, false, N>(self, &twice, self), plus))
        })
    }

    /// 3 * self^2. Magnitude 1.
    #[inline(always)]
    pub fn square_tripled(&self) -> Self {
        compiled!(N, {
            let twice = self.add(self);
            let (thrice, six) = (twice.add(self), twice.add(&twice).add(&twice));
            reduced!(K => squares::<K, false, N>(&thrice, &six, self))
        })
    }

    /// The magnitudes add up.
    #[inline(always)]
    pub fn add(&self, other: &Self) -> Self {
        Self(each!(at => self.0[at] + other.0[at]))
    }

    /// self - other: `other` has a magnitude below M, the result M more than self.
    #[inline(always)]
    pub fn sub<const M: u64>(&self, other: &Self) -> Self {
        self.add(&other.neg::<M>())
    }

    /// M * p - self: a magnitude below M becomes M.
    #[inline(always)]
    pub fn neg<const M: u64>(&self) -> Self {
        let p = const { limbs(P) };
        Self(each!(at => {
            Lanes::splat(M * p[at]) - self.0[at]
        }))
    }

    /// The same number with magnitude 1. Magnitude at most 4.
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

    /// In the lanes that are true, `other`.
    #[inline(always)]
    pub fn or(&self, other: &Self, is_other: [bool; N]) -> Self {
        let mask = Lanes(is_other.map(|lane| u64::from(lane).wrapping_neg()));
        Self(each!(at => self.0[at] + ((other.0[at] - self.0[at]) & mask)))
    }

    /// self^(2^223 - 1), self^(2^22 - 1) and self^3: where the powers below begin.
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

    /// self^((p + 1) / 4): a square root, if there is one. Magnitude 1.
    #[inline(always)]
    pub fn sqrt(&self) -> Self {
        let [most, twenty_two, two] = self.ones();
        most.squared(23).mul(&twenty_two).squared(6).mul(&two).squared(2)
    }

    /// self^(p - 2): the inverse, or 0 of 0. Magnitude 1.
    #[inline(always)]
    pub fn invert(&self) -> Self {
        let [most, twenty_two, two] = self.ones();
        let most = most.squared(23).mul(&twenty_two).squared(5).mul(self);
        most.squared(3).mul(&two).squared(2).mul(self)
    }

    /// Each lane in the place of the one that is so far away, a power of two.
    #[inline(always)]
    pub fn swapped(&self, distance: usize) -> Self {
        Self(each!(at => Lanes(from_fn(|lane| self.0[at].0[lane ^ distance]))))
    }

    /// x and y of one entry of a table for each lane.
    #[inline(always)]
    pub fn pair(entries: [&Packed; N]) -> [Self; 2] {
        let low = Lanes::splat(u32::MAX.into());
        let words = each!(at => Lanes(from_fn(|lane| entries[lane][at])));
        let x = each!(at => words[at] & low);
        let y = each!(at => words[at] >> 32);
        [Self(x), Self(y)]
    }

    /// Each lane's x and y for a table; magnitudes at most 7.
    #[inline(always)]
    pub fn packed(x: &Self, y: &Self) -> [Packed; N] {
        let words = each!(at => x.0[at] + (y.0[at] << 32));
        from_fn(|lane| from_fn(|at| words[at].0[lane]))
    }
}

/// Limbs of x in the lower halves, of y in the upper ones.
pub type Packed = [u64; LIMBS];
