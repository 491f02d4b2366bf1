//! Batched Keccak-256, which hashes four inputs at a time on processors with AVX2.
//!
//! Each vector holds the same lane of four states, so four inputs take less than twice
//! the time of one. Inputs that need the same number of permutations are grouped.
//! Without AVX2, and for a single input, the assembly behind `keccak256` is used.
//! AVX-512 instructions halve the time on the same vectors and also speed up a single
//! input.
//! Source: FIPS 202, with the original Keccak padding.

use std::cell::RefCell;

use alloy_primitives::{B256, keccak256};

use crate::simd::{Level, VectorCode};

pub static VECTOR_CODE: VectorCode = VectorCode::new("keccak", passes_self_test);

/// The number of bytes absorbed per permutation.
const RATE: usize = 136;

/// Returns whether the vector code that hashes four inputs at a time is in use.
pub fn takes_four() -> bool {
    VECTOR_CODE.level() >= Level::Avx2
}

/// Returns whether the vector code at a supported level passes a known-answer test.
#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code)]
fn passes_self_test(level: Level) -> bool {
    const OF_NOTHING: B256 = alloy_primitives::b256!(
        "c5d2460186f7233c927e7db2dcc703c0e500b653ca82273b7bfad8045d85a470"
    );
    assert!(level >= Level::Avx2 && level.is_supported());
    let text: Vec<u8> = (0..3 * RATE).map(|at| (at * 31) as u8).collect();
    let four = [0, RATE - 1, RATE, 3 * RATE].map(|len| &text[..len]);
    let is_wide = level == Level::Avx512;
    // SAFETY: the processor supports the level.
    let (together, alone) =
        unsafe { (vector::hash(four, is_wide), vector::hash([four[3]], is_wide)) };
    together[0] == OF_NOTHING
        && together == four.map(keccak256)
        && alone[0] == together[3]
}

#[cfg(not(target_arch = "x86_64"))]
fn passes_self_test(_: Level) -> bool {
    false
}

/// Returns the Keccak-256 hash of one input.
#[allow(unsafe_code)]
pub fn hash(input: &[u8]) -> B256 {
    #[cfg(target_arch = "x86_64")]
    if VECTOR_CODE.level() == Level::Avx512 {
        // SAFETY: every processor with AVX-512 also has AVX2.
        return unsafe { vector::hash([input], true) }[0];
    }
    keccak256(input)
}

/// Number of word pairs in each thread's hash cache, which takes 12 KB.
const REMEMBERED: usize = 128;

/// Hashes two words, as contracts do to locate a mapping entry. They repeat this for
/// every read and write, so recent results are cached.
pub fn hash_of_pair(pair: &[u8; 64]) -> B256 {
    thread_local! {
        // The cache is on the heap because glibc refuses to load a library that needs
        // kilobytes of thread-local storage.
        static LATEST: RefCell<Vec<Option<([u8; 64], B256)>>> =
            RefCell::new(vec![None; REMEMBERED]);
    }
    let mix = |sum: u64, word: &[u8; 8]| {
        (sum.rotate_left(29) ^ u64::from_be_bytes(*word))
            .wrapping_mul(0x9e3779b97f4a7c15)
    };
    let mixed = pair.as_chunks().0.iter().fold(0, mix);
    LATEST.with_borrow_mut(|latest| {
        let place = &mut latest[(mixed >> (64 - REMEMBERED.ilog2())) as usize];
        match place {
            Some((known, found)) if known == pair => *found,
            _ => place.insert((*pair, hash(pair))).1,
        }
    })
}

/// Returns the hash of each item.
pub fn hash_all<T: AsRef<[u8]>>(items: &[T]) -> Vec<B256> {
    #[cfg(target_arch = "x86_64")]
    if items.len() > 1 && takes_four() {
        return by_four(&items.iter().map(AsRef::as_ref).collect::<Vec<_>>());
    }
    items.iter().map(|item| hash(item.as_ref())).collect()
}

#[cfg(target_arch = "x86_64")]
#[allow(unsafe_code)]
fn by_four(items: &[&[u8]]) -> Vec<B256> {
    let mut hashes = vec![B256::ZERO; items.len()];
    let mut order: Vec<usize> = (0..items.len()).collect();
    order.sort_unstable_by_key(|at| items[*at].len() / RATE);
    for group in order.chunks(4) {
        if let [only] = group {
            hashes[*only] = hash(items[*only]);
            continue;
        }
        // A group of fewer than four inputs repeats its last input.
        let four = [0, 1, 2, 3].map(|at| items[group[at.min(group.len() - 1)]]);
        // SAFETY: the caller has checked that the processor has AVX2.
        let found = unsafe { vector::hash(four, VECTOR_CODE.level() == Level::Avx512) };
        group.iter().zip(found).for_each(|(at, hash)| hashes[*at] = hash);
    }
    hashes
}

#[cfg(target_arch = "x86_64")]
mod vector {
    use std::arch::x86_64::*;

    use super::{B256, RATE};

    const ROUNDS: [u64; 24] = [
        0x0000000000000001,
        0x0000000000008082,
        0x800000000000808a,
        0x8000000080008000,
        0x000000000000808b,
        0x0000000080000001,
        0x8000000080008081,
        0x8000000000008009,
        0x000000000000008a,
        0x0000000000000088,
        0x0000000080008009,
        0x000000008000000a,
        0x000000008000808b,
        0x800000000000008b,
        0x8000000000008089,
        0x8000000000008003,
        0x8000000000008002,
        0x8000000000000080,
        0x000000000000800a,
        0x800000008000000a,
        0x8000000080008081,
        0x8000000000008080,
        0x0000000080000001,
        0x8000000080008008,
    ];

    /// Hashes one or four inputs. If `is_wide` is set, the processor must have AVX-512.
    #[target_feature(enable = "avx2")]
    pub fn hash<const N: usize>(inputs: [&[u8]; N], is_wide: bool) -> [B256; N] {
        let mut state = [_mm256_setzero_si256(); 25];
        let mut hashes = [B256::ZERO; N];
        let last = inputs.map(|input| input.len() / RATE);
        let mut ends = [[0; RATE]; N];
        for (end, input) in ends.iter_mut().zip(inputs) {
            pad(input.as_chunks::<RATE>().1, end);
        }
        for number in 0..=last.into_iter().max().unwrap_or_default() {
            let block = |of: usize| {
                inputs[of % N].as_chunks().0.get(number).unwrap_or(&ends[of % N])
            };
            let (a, b, c, d) = (block(0), block(1), block(2), block(3));
            for at in 0..RATE / 8 {
                let words = _mm256_set_epi64x(
                    word(d, at),
                    word(c, at),
                    word(b, at),
                    word(a, at),
                );
                state[at] = _mm256_xor_si256(state[at], words);
            }
            permute(&mut state, is_wide);
            for (at, hash) in hashes.iter_mut().enumerate() {
                if last[at] == number {
                    *hash = squeeze(&state, at);
                }
            }
        }
        hashes
    }

    /// Writes the last bytes of an input and the Keccak padding into a zeroed block.
    fn pad(rest: &[u8], block: &mut [u8; RATE]) {
        block[..rest.len()].copy_from_slice(rest);
        block[rest.len()] = 1;
        block[RATE - 1] |= 0x80;
    }

    fn word(block: &[u8; RATE], at: usize) -> i64 {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&block[8 * at..8 * at + 8]);
        i64::from_le_bytes(bytes)
    }

    /// Extracts the 256-bit hash from one of the four states.
    #[target_feature(enable = "avx2")]
    fn squeeze(state: &[__m256i; 25], of: usize) -> B256 {
        let mut hash = B256::ZERO;
        for (bytes, lane) in hash.chunks_exact_mut(8).zip(state) {
            let words = [
                _mm256_extract_epi64::<0>(*lane),
                _mm256_extract_epi64::<1>(*lane),
                _mm256_extract_epi64::<2>(*lane),
                _mm256_extract_epi64::<3>(*lane),
            ];
            bytes.copy_from_slice(&words[of].to_le_bytes());
        }
        hash
    }

    /// Rotates each lane left by `LEFT` bits; `RIGHT` must be 64 - `LEFT`.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn turn<const LEFT: i32, const RIGHT: i32>(lanes: __m256i) -> __m256i {
        let (left, right) =
            (_mm256_slli_epi64::<LEFT>(lanes), _mm256_srli_epi64::<RIGHT>(lanes));
        _mm256_or_si256(left, right)
    }

    #[target_feature(enable = "avx2")]
    #[allow(unsafe_code)]
    fn permute(state: &mut [__m256i; 25], is_wide: bool) {
        if is_wide {
            // SAFETY: `is_wide` is only set if the processor has AVX-512.
            return unsafe { permute_wide(state) };
        }
        permute_narrow(state);
    }

    /// Defines the permutation for a set of CPU features. AVX-512 can rotate a lane or
    /// combine three lanes in one instruction, and has enough registers for the whole
    /// state.
    macro_rules! permutation {
        ($name:ident: $features:literal) => {
            #[target_feature(enable = $features)]
            fn $name(state: &mut [__m256i; 25]) {
                let mut b = *state;
                // `black_box` prevents unrolling, which would overflow the CPU's
                // micro-op cache.
                for constant in std::hint::black_box(&ROUNDS[..]) {
                    let a = b;
                    // These are plain loops because closures are not always inlined.
                    let mut columns = [a[0], a[1], a[2], a[3], a[4]];
                    for y in 1..5 {
                        for x in 0..5 {
                            columns[x] = _mm256_xor_si256(columns[x], a[5 * y + x]);
                        }
                    }
                    let mut parities = columns;
                    for x in 0..5 {
                        let turned = turn::<1, 63>(columns[(x + 1) % 5]);
                        parities[x] = _mm256_xor_si256(columns[(x + 4) % 5], turned);
                    }
                    plane!(a, b, parities, 0: 0 by 0, 6 by 44, 12 by 43, 18 by 21, 24 by 14);
                    plane!(a, b, parities, 1: 3 by 28, 9 by 20, 10 by 3, 16 by 45, 22 by 61);
                    plane!(a, b, parities, 2: 1 by 1, 7 by 6, 13 by 25, 19 by 8, 20 by 18);
                    plane!(a, b, parities, 3: 4 by 27, 5 by 36, 11 by 10, 17 by 15, 23 by 56);
                    plane!(a, b, parities, 4: 2 by 62, 8 by 55, 14 by 39, 15 by 41, 21 by 2);
                    b[0] = _mm256_xor_si256(b[0], _mm256_set1_epi64x(*constant as i64));
                }
                *state = b;
            }
        };
    }

    /// Computes five lanes of the next state (chi). Each lane is given by its source
    /// position (pi) and its rotation (rho).
    macro_rules! plane {
        ($a:ident, $b:ident, $parities:ident,
            $y:literal: $($from:literal by $bits:literal),+) => {
            let row = [$(turn::<$bits, { 64 - $bits }>(
                _mm256_xor_si256($a[$from], $parities[$from % 5])
            )),+];
            for x in 0..5 {
                let others = _mm256_andnot_si256(row[(x + 1) % 5], row[(x + 2) % 5]);
                $b[5 * $y + x] = _mm256_xor_si256(row[x], others);
            }
        };
    }

    permutation!(permute_narrow: "avx2");
    permutation!(permute_wide: "avx512vl");

    #[cfg(test)]
    #[test]
    #[allow(unsafe_code)]
    fn both_permutations_are_the_same() {
        if !crate::simd::can_try(crate::simd::Level::Avx512) {
            return;
        }
        // SAFETY: the processor has both features, and any bit pattern is a valid lane.
        unsafe {
            let mut narrow = [0; 25].map(|lane| _mm256_set1_epi64x(lane));
            let mut wide = narrow;
            permute_narrow(&mut narrow);
            permute_wide(&mut wide);
            let words = |state| std::mem::transmute::<[__m256i; 25], [u64; 100]>(state);
            assert_eq!(words(narrow), words(wide));
            // The first lane of Keccak-f[1600] on a state of zeros.
            assert_eq!(words(wide)[0], 0xf1258f7940e1dde7);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(len: usize, seed: u8) -> Vec<u8> {
        (0..len).map(|at| (at as u8).wrapping_mul(31) ^ seed).collect()
    }

    fn check(items: &[Vec<u8>]) {
        let expected: Vec<B256> = items.iter().map(keccak256).collect();
        assert_eq!(hash_all(items), expected);
    }

    #[test]
    fn four_strings_or_one_of_any_length_hash_as_the_library_says() {
        crate::simd::can_try(Level::Avx2);
        for len in (0..=2 * RATE + 2).chain(5 * RATE - 2..5 * RATE + 3) {
            check(&[0, 1, 2, 3].map(|seed| text(len, seed)));
            check(&[text(len, 4)]);
        }
    }

    #[test]
    fn pairs_that_differ_in_one_byte_and_share_places_keep_their_own_hashes() {
        for at in (0..64).chain(0..64) {
            for byte in 0..=255 {
                let mut pair = [0; 64];
                pair[at] = byte;
                assert_eq!(
                    [hash_of_pair(&pair), hash_of_pair(&pair)],
                    [keccak256(pair); 2]
                );
            }
        }
    }

    #[test]
    fn strings_of_different_lengths_hash_beside_each_other() {
        for count in 0..40 {
            let len = |at: usize| (at * at * 37 + count * 61) % 700;
            check(&(0..count).map(|at| text(len(at), at as u8)).collect::<Vec<_>>());
        }
    }
}
