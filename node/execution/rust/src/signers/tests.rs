//! Compares the vector code with libsecp256k1 and plain arithmetic. A code path that
//! the processor does not support is reported as not tried.

use alloy_primitives::{B256, U256, keccak256, uint};
use revm::context_interface::transaction::{Authorization, SignedAuthorization};
use secp256k1::{Message, SECP256K1, SecretKey};

use super::field::{Field, P};
use super::*;
use crate::simd;

const GENERATOR_X: U256 =
    uint!(0x79be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798_U256);

fn random(seed: impl AsRef<[u8]>) -> U256 {
    U256::from_be_bytes(keccak256(seed).0)
}

fn signature(seed: u64) -> Signed {
    let [r, s, hash] =
        [0, 1, 2].map(|at| random([seed.to_be_bytes(), [at; 8]].concat()));
    let (r, s) = (r.reduce_mod(ORDER), s.reduce_mod(ORDER) >> 1);
    Signed { r, s, is_odd: seed.is_multiple_of(2), hash: hash.into() }
}

/// Builds a signature whose key is `point` * R + `generator` * G, where R is G or -G.
/// Returns `None` if EIP-2 forbids the resulting s.
fn signature_of(point: U256, generator: U256, is_odd: bool) -> Option<Signed> {
    let s = point.mul_mod(GENERATOR_X, ORDER);
    let hash = (ORDER - generator).mul_mod(GENERATOR_X, ORDER).into();
    let signed = Signed { r: GENERATOR_X, s, is_odd, hash };
    (!s.is_zero() && s <= ORDER >> 1).then_some(signed)
}

/// Recovers signers with the vector code alone, without the libsecp256k1 fallback.
fn by_lanes(signed: &[Signed]) -> Vec<Option<Address>> {
    let found = keys::keys_of::<4>(signed);
    if simd::can_try(Level::Avx512) {
        assert_eq!(keys::keys_of::<8>(signed), found);
    }
    keys::addresses_of(&found)
}

fn has_avx2() -> bool {
    simd::can_try(Level::Avx2)
}

#[test]
fn signers_are_those_that_the_library_names() {
    if !has_avx2() {
        return;
    }
    let signed: Vec<Signed> = (0..400).map(signature).collect();
    let expected: Vec<_> = signed.iter().map(recover).collect();
    // Half of all r values are not the x of a point; the rest must not need the
    // fallback.
    assert_eq!(by_lanes(&signed), expected);
    assert!(expected.iter().flatten().count() > 100);
    for count in 0..26 {
        assert_eq!(recover_all(&signed[..count]), expected[..count]);
    }
}

/// Checks seeded signatures in batches of every size, and real ones from a few keys.
fn compare_with_the_library(count: u64) {
    let levels = [Level::Avx2, Level::Avx512].map(|it| simd::can_try(it).then_some(it));
    let mut first = 0;
    for size in (1..=64).cycle() {
        if first >= count {
            break;
        }
        let signed: Vec<Signed> = (first..first + size).map(signature).collect();
        let expected: Vec<_> = signed.iter().map(recover).collect();
        for level in levels.into_iter().flatten() {
            assert_eq!(recover_all_at(level, &signed), expected, "from seed {first}");
        }
        let key = SecretKey::from_byte_array(keccak256([size as u8]).0).unwrap();
        let hash = keccak256(first.to_be_bytes());
        let made = SECP256K1.sign_ecdsa_recoverable(Message::from_digest(hash.0), &key);
        let (id, rs) = made.serialize_compact();
        let bytes = [&rs[..], &[i32::from(id) as u8]].concat();
        let vote = Signed::parse(hash, &bytes.try_into().unwrap()).unwrap();
        let signer = recover(&vote).unwrap();
        assert_eq!(recover_from(signer, &vote), Some(signer), "seed {first}");
        assert_eq!(recover_from(signer, &signed[0]), expected[0], "seed {first}");
        first += size;
    }
}

#[test]
fn ten_thousand_signatures_agree_with_the_library() {
    compare_with_the_library(10_000);
}

#[test]
#[ignore = "takes a minute or two; `make test-long` runs it"]
fn a_million_signatures_agree_with_the_library() {
    compare_with_the_library(1_000_000);
}

#[test]
fn factors_at_their_bounds() {
    if !has_avx2() {
        return;
    }
    let half = ORDER >> 1;
    let ends = [U256::ONE, U256::from(2), half - U256::ONE, half];
    let hashes =
        [U256::ZERO, U256::ONE, ORDER - U256::ONE, ORDER, ORDER + U256::ONE, U256::MAX];
    let mut signed = Vec::new();
    for r in [U256::ONE, U256::from(2), GENERATOR_X, ORDER - U256::from(2)] {
        for (s, hash) in
            ends.into_iter().flat_map(|s| hashes.map(|hash| (s, hash.into())))
        {
            signed.extend([false, true].map(|is_odd| Signed { r, s, is_odd, hash }));
        }
    }
    let expected: Vec<_> = signed.iter().map(recover).collect();
    assert_eq!(recover_all(&signed), expected);
    assert!(expected.iter().flatten().count() > 100);
}

/// Uses signatures that an attacker could craft so that partial sums cancel or
/// coincide.
#[test]
fn exceptions_of_the_formulas_are_noticed() {
    if !has_avx2() {
        return;
    }
    let mut signed = Vec::new();
    for seed in 0..40_u8 {
        let point = random([seed]).reduce_mod(ORDER);
        for distance in 0..16 {
            let distance = U256::from(distance);
            let opposite = distance.add_mod(ORDER - point, ORDER);
            signed.extend(signature_of(point, opposite, false));
            signed.extend(signature_of(point, point.add_mod(distance, ORDER), true));
            signed.extend(signature_of(distance, opposite, true));
        }
    }
    let expected: Vec<_> = signed.iter().map(recover).collect();
    let found = by_lanes(&signed);
    let doubts = found.iter().zip(&expected).filter(|(found, _)| found.is_none());
    let (exceptions, nobody): (Vec<_>, Vec<_>) =
        doubts.partition(|(_, who)| who.is_some());
    assert!(!exceptions.is_empty() && !nobody.is_empty());
    for (found, expected) in found.iter().zip(&expected) {
        assert!(found.is_none() || found == expected);
    }
    assert_eq!(recover_all(&signed), expected);
}

/// Uses keys such as G, 2G and -G, with which partial sums coincide or cancel.
#[test]
fn whoever_is_expected_is_told_from_others() {
    let secrets = [1, 2, 3, 31, 32].map(U256::from);
    let secrets = secrets.into_iter().chain([ORDER - U256::ONE, random([7]) >> 1]);
    let keys: Vec<_> = secrets
        .map(|it| SecretKey::from_byte_array(it.to_be_bytes()).unwrap())
        .collect();
    let mut signers = Vec::new();
    for number in 0..60_u8 {
        for key in &keys {
            let hash = match number {
                0 => B256::ZERO,
                1 => B256::with_last_byte(1),
                2 => B256::repeat_byte(0xff),
                _ => keccak256([number]),
            };
            let made =
                SECP256K1.sign_ecdsa_recoverable(Message::from_digest(hash.0), key);
            let (id, rs) = made.serialize_compact();
            let mut bytes = [0; 65];
            bytes[..64].copy_from_slice(&rs);
            bytes[64] = i32::from(id) as u8;
            let signed = Signed::parse(hash, &bytes).unwrap();
            let signer = recover(&signed).unwrap();
            signers.push(signer);
            let other = Signed { is_odd: !signed.is_odd, ..signed };
            let changed = Signed { hash: keccak256(hash), ..signed };
            for signed in [signed, other, changed] {
                for likely in [signer, signers[usize::from(number)], Address::ZERO] {
                    assert_eq!(recover_from(likely, &signed), recover(&signed));
                }
            }
        }
    }
    if has_avx2() {
        let (signer, last) = (signers[6], signature(6));
        assert_eq!(known::signer(signer, &last), None);
    }
}

#[test]
fn bytes_are_a_signature_within_the_bounds_of_its_parts() {
    let parse = |r: U256, s: U256, parity: u8| {
        let parts = [&r.to_be_bytes::<32>()[..], &s.to_be_bytes::<32>(), &[parity]];
        Signed::parse(B256::ZERO, &parts.concat().try_into().unwrap())
    };
    let one = U256::ONE;
    for r in [one, ORDER - one] {
        for s in [one, HALF_ORDER] {
            let signed = parse(r, s, 1).unwrap();
            assert_eq!((signed.r, signed.s, signed.is_odd), (r, s, true));
        }
    }
    for (r, s, parity) in [
        (U256::ZERO, one, 0),
        (ORDER, one, 0),
        (one, U256::ZERO, 0),
        (one, HALF_ORDER + one, 0),
        (one, one, 2),
    ] {
        assert!(parse(r, s, parity).is_none());
    }
}

/// Adds each number to itself to reach the given magnitude, and returns the expected
/// values.
fn times<const N: usize>(numbers: [U256; N], magnitude: u64) -> (Field<N>, [U256; N]) {
    let one = Field::new(numbers);
    let sum = (1..magnitude).fold(one, |sum, _| sum.add(&one));
    let factor = U256::from(magnitude);
    (sum, numbers.map(|number| number.mul_mod(factor, P)))
}

fn check_arithmetic<const N: usize>(a: [U256; N], b: [U256; N]) {
    let each = |a: [U256; N], b: [U256; N], run: fn(U256, U256) -> U256| {
        std::array::from_fn::<U256, N, _>(|lane| run(a[lane], b[lane]))
    };
    let mul = |a, b| each(a, b, |a, b| a.mul_mod(b, P));
    let add = |a, b| each(a, b, |a, b| a.add_mod(b, P));
    let negative = |a| each(a, a, |a, _| (P - a.reduce_mod(P)).reduce_mod(P));
    let (plus, plus_is) = times(b, 8);
    assert_eq!(plus.numbers(), plus_is);
    for (left, right) in [(7, 1), (1, 7), (2, 3), (3, 2)] {
        let ((x, x_is), (y, y_is)) = (times(a, left), times(b, right));
        assert_eq!(x.mul(&y).numbers(), mul(x_is, y_is));
        assert_eq!(x.mul_add(&y, &plus).numbers(), add(mul(x_is, y_is), plus_is));
    }
    let ((x, x_is), (y, y_is)) = (times(a, 1), times(b, 3));
    let ((z, z_is), (w, w_is)) = (times(a, 2), times(b, 2));
    let sum = add(mul(x_is, y_is), mul(z_is, w_is));
    assert_eq!(Field::sum_of_products(&x, &y, &z, &w).numbers(), sum);
    assert_eq!(z.square().numbers(), mul(z_is, z_is));
    assert_eq!(z.square_add(&plus).numbers(), add(mul(z_is, z_is), plus_is));
    let square = mul(x_is, x_is);
    assert_eq!(x.square_tripled().numbers(), add(add(square, square), square));
    assert_eq!(z.sub::<4>(&y).numbers(), add(z_is, negative(y_is)));
    let four = times(a, 4);
    let carried = four.0.carried();
    assert_eq!(carried.numbers(), four.1);
    assert_eq!(carried.mul(&times(b, 7).0).numbers(), mul(four.1, times(b, 7).1));
    let inverse = x.mul(&x.invert()).numbers();
    assert_eq!(inverse, x_is.map(|x| U256::from(!x.is_zero())));
    let (root, square) = (x.square().sqrt().numbers(), x_is.map(|x| x.reduce_mod(P)));
    assert!(
        (0..N).all(|at| root[at] == square[at] || root[at] == negative(square)[at])
    );
}

#[test]
fn arithmetic_holds_for_the_largest_limbs() {
    check_largest_limbs::<4>();
    check_largest_limbs::<8>();
}

fn check_largest_limbs<const N: usize>() {
    if !simd::can_try(if N == 8 { Level::Avx512 } else { Level::Avx2 }) {
        return;
    }
    let one = U256::ONE;
    let ends =
        [U256::ZERO, one, P - one, P, P + one, U256::MAX, one << 255, U256::MAX >> 27];
    for at in 0..64 {
        let a = std::array::from_fn(|lane| ends[(at + lane) % 8]);
        let b = std::array::from_fn(|lane| ends[(at / 8 + lane) % 8]);
        check_arithmetic::<N>(a, b);
        let random =
            |side: u8| std::array::from_fn(|lane| random([at as u8, side, lane as u8]));
        check_arithmetic::<N>(random(0), random(1));
    }
}

#[test]
fn whoever_signed_an_authorization_is_whom_the_machine_would_find() {
    let authorization = Authorization {
        chain_id: U256::from(7),
        address: Address::repeat_byte(8),
        nonce: 9,
    };
    let odd = [U256::ZERO, U256::ONE, ORDER, ORDER - U256::ONE, HALF_ORDER, U256::MAX];
    let odd = odd.into_iter().flat_map(|r| odd.map(|s| (r, s)));
    let plain = (0..40).map(signature).map(|signed| (signed.r, signed.s));
    let (mut found, mut count) = (0, 0);
    for (r, s) in odd.chain(plain) {
        for parity in 0..3 {
            let signed =
                SignedAuthorization::new_unchecked(authorization.clone(), parity, r, s);
            let expected = signed.recover_authority().ok();
            let ours = authorized(signed);
            assert_eq!(ours.authority(), expected, "r {r}, s {s}, parity {parity}");
            assert_eq!(*ours, authorization);
            found += usize::from(expected.is_some());
            count += 1;
        }
    }
    assert!((20..count).contains(&found), "{found} of {count}");
}

#[test]
fn every_supported_level_passes_its_self_tests() {
    for level in
        [Level::Avx2, Level::Avx512].into_iter().filter(|it| simd::can_try(*it))
    {
        assert_eq!(VECTOR_CODE.best(level), (level, None));
        assert_eq!(crate::keccak::VECTOR_CODE.best(level), (level, None));
    }
}
