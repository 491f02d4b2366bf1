//! Arithmetic on N points of the curve y^2 = x^3 + 7, used to compute signers' keys.
//!
//! The formulas do not handle exceptional cases: adding a point to itself or to its
//! negation gives z = 0, and z then stays 0 because it is only ever multiplied. No
//! other factor of z can be 0. Doubling multiplies it by 2y, and the curve's prime
//! order rules out y = 0. Addition multiplies it by the difference of the x
//! coordinates, which is 0 only in the exceptional cases. So z = 0 means exactly an
//! exceptional case or a key at infinity. A signer can choose r and s to cause this, so
//! callers must check z.

use std::array::from_fn;
use std::iter::successors;
use std::sync::LazyLock;

use alloy_primitives::{U256, uint};

use super::field::{self, Field, P, Packed};
use super::lanes::compiled;
use super::scalar::{Factors, HALF_BITS, Half};

/// The constant of the curve's endomorphism: lambda * (x, y) = (BETA * x, y).
const BETA: U256 =
    uint!(0x7ae96a2b657c07106e64479eac3434e99cf0497512f58995c1396c28719501ee_U256);
const GENERATOR: [U256; 2] = [
    uint!(0x79be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798_U256),
    uint!(0x483ada7726a3c4655da4fbfc0e1108a8fd17b448a68554199c47d08ffb10d4b8_U256),
];
const SEVEN: U256 = U256::from_limbs([7, 0, 0, 0]);

/// Window width in bits. Wider windows need fewer additions but larger tables.
const POINT_BITS: usize = 5;
const GENERATOR_BITS: usize = 2 * POINT_BITS;
const POINT_MULTIPLES: usize = 1 << (POINT_BITS - 1);
const GENERATOR_MULTIPLES: usize = 1 << (GENERATOR_BITS - 1);

/// Odd multiples of the generator and of lambda times it: 72 KiB.
static GENERATOR_TABLES: LazyLock<[Vec<Packed>; 2]> = LazyLock::new(generator_tables);

/// The affine coordinates x and y of a point.
pub type Plain = [U256; 2];

/// Builds the generator's tables with affine additions, which takes about a
/// millisecond.
fn generator_tables() -> [Vec<Packed>; 2] {
    let multiples = odd_multiples(GENERATOR, GENERATOR_MULTIPLES);
    [U256::ONE, BETA].map(|factor| {
        multiples.iter().map(|[x, y]| packed([x.mul_mod(factor, P), *y])).collect()
    })
}

fn packed([x, y]: Plain) -> Packed {
    let (x, y) = (field::limbs(x), field::limbs(y));
    from_fn(|at| x[at] | y[at] << 32)
}

/// Returns the first `count` odd multiples of a point: P, 3P, 5P and so on.
fn odd_multiples(point: Plain, count: usize) -> Vec<Plain> {
    let twice = doubled(point);
    let next = |multiple: &Plain| {
        let [x, y] = *multiple;
        let secant = divided(less(twice[1], y), less(twice[0], x));
        Some(along(secant, *multiple, twice[0]))
    };
    successors(Some(point), next).take(count).collect()
}

fn doubled([x, y]: Plain) -> Plain {
    let tangent = divided(x.mul_mod(x, P).mul_mod(U256::from(3), P), y.add_mod(y, P));
    along(tangent, [x, y], x)
}

/// Adds two points, given the slope of the line through them and the second point's x.
fn along(slope: U256, [x, y]: Plain, other: U256) -> Plain {
    let sum = less(less(slope.mul_mod(slope, P), x), other);
    [sum, less(slope.mul_mod(less(x, sum), P), y)]
}

fn less(a: U256, b: U256) -> U256 {
    a.add_mod(P - b, P)
}

fn divided(a: U256, b: U256) -> U256 {
    a.mul_mod(b.inv_mod(P).unwrap_or_default(), P)
}

/// A 30 KB table of a point's odd multiples for each digit position of a half scalar.
/// With it, scalar multiplication needs no doublings.
pub struct Comb(Vec<Packed>);

static GENERATOR_COMB: LazyLock<Comb> = LazyLock::new(|| Comb::new(GENERATOR));

impl Comb {
    /// Builds the table for a point, which takes about a millisecond.
    pub fn new(point: Plain) -> Self {
        let next =
            |point: &Plain| Some((0..POINT_BITS).fold(*point, |sum, _| doubled(sum)));
        let points = successors(Some(point), next).take(HALF_BITS / POINT_BITS);
        let rows = points.flat_map(|point| odd_multiples(point, POINT_MULTIPLES));
        Self(rows.map(packed).collect())
    }

    /// Multiplies the point and the generator by their scalars and returns the sum, or
    /// `None` if an addition hit an exceptional case.
    #[inline(always)]
    pub fn sum(&self, factors: &Factors) -> Option<Plain> {
        let own = &self.0;
        let generator = &GENERATOR_COMB.0;
        let tables = [own, own, generator, generator];
        let [[a, b], [c, d]] = [&factors.point, &factors.generator];
        let multiple = |at: usize| {
            let row = at * POINT_MULTIPLES..(at + 1) * POINT_MULTIPLES;
            let digits = [a, b, c, d].map(|half| half.digit(at, POINT_BITS));
            compiled!(
                4,
                Affine::multiple(tables.map(|table| &table[row.clone()]), digits)
            )
        };
        // Each lane handles one half scalar. The lambda lanes multiply x by BETA at the
        // end.
        let Affine { x, y } = multiple(0);
        let mut sum = Jacobian { x, y: y.carried(), z: Field::splat(U256::ONE) };
        for at in 1..HALF_BITS / POINT_BITS {
            sum = sum.add(&sum.z, &multiple(at));
        }
        sum.x = sum.x.mul(&Field::new([U256::ONE, BETA, U256::ONE, BETA]));
        let sum = sum.plus(&sum.swapped(1));
        let sum = sum.plus(&sum.swapped(2));
        let [x, y, z] = [sum.x, sum.y, sum.z].map(|part| part.numbers()[0]);
        let inverse = z.inv_mod(P)?;
        let square = inverse.mul_mod(inverse, P);
        Some([x.mul_mod(square, P), y.mul_mod(square.mul_mod(inverse, P), P)])
    }
}

/// N points (x, y), or (x / z^2, y / z^3) for a z that the caller tracks. The
/// magnitudes are 1, or 2 for a negated `y`.
#[derive(Clone, Copy)]
struct Affine<const N: usize> {
    x: Field<N>,
    y: Field<N>,
}

/// N points (x / z^2, y / z^3) in Jacobian coordinates of magnitude 1.
#[derive(Clone, Copy)]
pub struct Jacobian<const N: usize> {
    pub x: Field<N>,
    pub y: Field<N>,
    pub z: Field<N>,
}

impl<const N: usize> Affine<N> {
    /// Looks up the signed odd multiple that each lane's digit selects from its table.
    #[inline(always)]
    fn multiple(tables: [&[Packed]; N], digits: [usize; N]) -> Self {
        // Digit v stands for 2v - 2 * half + 1, so digits below `half` are negative.
        let half = tables[0].len();
        let [x, y] = Field::pair(from_fn(|lane| {
            let digit = digits[lane];
            &tables[lane][if digit < half { half - 1 - digit } else { digit - half }]
        }));
        Self { x, y: y.or(&y.neg::<2>(), digits.map(|digit| digit < half)) }
    }

    /// Returns each lane's odd multiples of the point and of lambda times the point,
    /// and the z that they all share.
    ///
    /// Co-Z addition, in which the doubled point and the previous multiple share their
    /// z, halves the cost of each step. All multiples are then rescaled to the last z.
    #[inline(always)]
    fn odd_multiples(&self) -> ([[[Packed; POINT_MULTIPLES]; 2]; N], Field<N>) {
        let square = self.y.square();
        let twice = square.add(&square);
        let x = self.x.add(&self.x).mul(&twice);
        let fourth = twice.square();
        let y = fourth.add(&fourth).carried();
        let slope = self.x.square_tripled();
        let twice_x = slope.square_add(&x.add(&x).neg::<3>());
        let twice_y = slope.mul_add(&x.sub::<2>(&twice_x), &y.neg::<2>());
        let mut twice = Self { x: twice_x, y: twice_y };
        let z = self.y.add(&self.y).carried();
        let mut multiples = [Self { x, y }; POINT_MULTIPLES];
        let mut ratios = [z; POINT_MULTIPLES];
        for at in 1..POINT_MULTIPLES {
            (multiples[at], twice, ratios[at]) = twice.add_to(&multiples[at - 1]);
        }
        let beta = Field::splat(BETA);
        let mut tables = [[[[0; field::LIMBS]; POINT_MULTIPLES]; 2]; N];
        let mut scale = Field::splat(U256::ONE);
        for at in (0..POINT_MULTIPLES).rev() {
            let square = scale.square();
            let x = multiples[at].x.mul(&square);
            let y = multiples[at].y.mul(&square.mul(&scale));
            let packed = [Field::packed(&x, &y), Field::packed(&x.mul(&beta), &y)];
            for lane in 0..N {
                tables[lane][0][at] = packed[0][lane];
                tables[lane][1][at] = packed[1][lane];
            }
            scale = scale.mul(&ratios[at]);
        }
        (tables, scale)
    }

    /// Performs a co-Z addition. Returns the sum, `self` rescaled to the new z, and the
    /// ratio of the new z to the old.
    #[inline(always)]
    fn add_to(&self, other: &Self) -> (Self, Self, Field<N>) {
        let ratio = self.x.sub::<2>(&other.x).carried();
        let slope = self.y.sub::<2>(&other.y).carried();
        let square = ratio.square();
        let again_x = self.x.mul(&square);
        let other_x = other.x.mul(&square);
        let again_y = self.y.mul(&again_x.sub::<2>(&other_x));
        let x = slope.square_add(&again_x.add(&other_x).neg::<3>());
        let y = slope.mul_add(&again_x.sub::<2>(&x), &again_y.neg::<2>());
        (Self { x, y }, Self { x: again_x, y: again_y }, ratio)
    }
}

impl<const N: usize> Jacobian<N> {
    #[inline(always)]
    fn double(&self) -> Self {
        let square = self.y.square();
        let twice = square.add(&square);
        let x = self.x.add(&self.x).mul(&twice);
        let fourth = twice.square();
        let slope = self.x.square_tripled();
        let sum = slope.square_add(&x.add(&x).neg::<3>());
        Self {
            x: sum,
            y: slope.mul_add(&x.sub::<2>(&sum), &fourth.add(&fourth).neg::<3>()),
            z: self.y.add(&self.y).mul(&self.z),
        }
    }

    /// Adds an affine point, using `z` as the z of `self` relative to that point.
    #[inline(always)]
    fn add(&self, z: &Field<N>, other: &Affine<N>) -> Self {
        compiled!(N, {
            let square = z.square();
            let ratio = other.x.mul_add(&square, &self.x.neg::<2>());
            let slope = other.y.mul_add(&square.mul(z), &self.y.neg::<2>());
            let square = ratio.square();
            let cube = ratio.mul(&square);
            let x = self.x.mul(&square);
            let sum = slope.square_add(&cube.add(&x).add(&x).neg::<4>());
            Self {
                x: sum,
                y: Field::sum_of_products(
                    &slope,
                    &x.sub::<2>(&sum),
                    &cube,
                    &self.y.neg::<2>(),
                ),
                z: self.z.mul(&ratio),
            }
        })
    }

    /// Adds two points in Jacobian coordinates.
    #[inline(always)]
    fn plus(&self, other: &Self) -> Self {
        let square = other.z.square();
        let scaled = Self {
            x: self.x.mul(&square),
            y: self.y.mul(&square.mul(&other.z)),
            z: self.z.mul(&other.z),
        };
        scaled.add(&self.z, &Affine { x: other.x, y: other.y })
    }

    #[inline(always)]
    fn swapped(&self, distance: usize) -> Self {
        let [x, y, z] = [&self.x, &self.y, &self.z].map(|part| part.swapped(distance));
        Self { x, y, z }
    }
}

/// Decompresses points from x and the parity of y, and reports which lanes have a
/// point.
#[inline(always)]
fn lift<const N: usize>(x: [U256; N], is_odd: [bool; N]) -> (Affine<N>, [bool; N]) {
    let x = Field::new(x);
    let square = x.square().mul_add(&x, &Field::splat(SEVEN));
    let y = square.sqrt();
    let (found, wanted) = (y.square().numbers(), square.numbers());
    let parities = y.numbers().map(|y| y.bit(0));
    let is_other = from_fn(|lane| parities[lane] != is_odd[lane]);
    let y = y.or(&y.neg::<2>(), is_other).carried();
    (Affine { x, y }, from_fn(|lane| found[lane] == wanted[lane]))
}

/// Computes the signers' keys and reports in which lanes r is the x of a point. A key
/// with z = 0 is invalid.
#[inline(always)]
pub fn keys<const N: usize>(
    r: [U256; N],
    is_odd: [bool; N],
    factors: [&Factors; N],
) -> (Jacobian<N>, [bool; N]) {
    let digits = |half: fn(&Factors) -> &Half, at: usize, bits: usize| {
        factors.map(|factors| half(factors).digit(at, bits))
    };
    let (point, is_point) = lift(r, is_odd);
    let (tables, scale) = point.odd_multiples();
    let points = [0, 1].map(|at| from_fn(|lane| &tables[lane][at][..]));
    let generators = GENERATOR_TABLES.each_ref().map(|table| [&table[..]; N]);
    let mut at = HALF_BITS / POINT_BITS - 1;
    let first = Affine::multiple(points[0], digits(|it| &it.point[0], at, POINT_BITS));
    let one = Field::splat(U256::ONE);
    let mut sum = Jacobian { x: first.x, y: first.y.carried(), z: one };
    loop {
        let second = digits(|it| &it.point[1], at, POINT_BITS);
        sum = sum.add(&sum.z, &Affine::multiple(points[1], second));
        if at.is_multiple_of(2) {
            let halves: [fn(&Factors) -> &Half; 2] =
                [|it| &it.generator[0], |it| &it.generator[1]];
            for (table, half) in generators.into_iter().zip(halves) {
                let digits = digits(half, at / 2, GENERATOR_BITS);
                let z = sum.z.mul(&scale);
                sum = sum.add(&z, &Affine::multiple(table, digits));
            }
        }
        if at == 0 {
            sum.z = sum.z.mul(&scale);
            return (sum, is_point);
        }
        at -= 1;
        for _ in 0..POINT_BITS {
            sum = sum.double();
        }
        let first = digits(|it| &it.point[0], at, POINT_BITS);
        sum = sum.add(&sum.z, &Affine::multiple(points[0], first));
    }
}

/// Returns each key's affine coordinates, or `None` if z is 0 or the key is off the
/// curve.
#[inline(always)]
pub fn coordinates<const N: usize>(
    keys: &[Jacobian<N>],
) -> Vec<[Option<[U256; 2]>; N]> {
    // One inversion of the product serves all keys. A z of 0 is replaced by 1.
    let one = Field::splat(U256::ONE);
    let mut product = one;
    let parts: Vec<(Field<N>, Field<N>, [bool; N])> = keys
        .iter()
        .map(|key| {
            let is_zero = key.z.numbers().map(|z| z.is_zero());
            let (before, z) = (product, key.z.or(&one, is_zero));
            product = product.mul(&z);
            (before, z, is_zero)
        })
        .collect();
    let mut inverse = product.invert();
    let mut found = vec![[None; N]; keys.len()];
    for ((key, (before, z, is_zero)), found) in
        keys.iter().zip(parts).zip(&mut found).rev()
    {
        let inverted = inverse.mul(&before);
        inverse = inverse.mul(&z);
        let square = inverted.square();
        let x = key.x.mul(&square);
        let y = key.y.mul(&square.mul(&inverted));
        let difference =
            x.square().mul_add(&x, &Field::splat(SEVEN)).sub::<2>(&y.square());
        let difference = difference.numbers();
        let (x, y) = (x.numbers(), y.numbers());
        *found = from_fn(|lane| {
            let is_sound = !is_zero[lane] && difference[lane].is_zero();
            is_sound.then_some([x[lane], y[lane]])
        });
    }
    found
}
