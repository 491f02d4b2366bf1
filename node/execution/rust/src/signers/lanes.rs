//! Vectors of four 64-bit numbers (AVX2) or eight (AVX-512).
//!
//! The field arithmetic is written once for both widths. It is inlined into `compiled`,
//! which enables the CPU features; outside `compiled` it is correct but slow.
//!
//! Code for N lanes may only run if `is_supported::<N>()` holds. This module is
//! therefore private to `signers`, whose entry points check the CPU level.

#![allow(unsafe_code)]

use std::arch::asm;
use std::arch::x86_64::*;
use std::mem::transmute_copy;
use std::ops::{Add, BitAnd, Shl, Shr, Sub};

#[derive(Clone, Copy)]
#[repr(C, align(32))]
pub struct Lanes<const N: usize>(pub [u64; N]);

pub fn is_supported<const N: usize>() -> bool {
    match N {
        4 => is_x86_feature_detected!("avx2"),
        8 => is_x86_feature_detected!("avx512f"),
        _ => false,
    }
}

/// Evaluates an expression in a function compiled with the CPU features for N lanes.
macro_rules! compiled {
    ($n:tt, $work:expr) => {
        $crate::signers::lanes::run::<$n, _>(
            #[inline(always)]
            || $work,
        )
    };
}
pub(super) use compiled;

#[inline(always)]
pub fn run<const N: usize, T>(work: impl FnOnce() -> T) -> T {
    #[inline(never)]
    #[target_feature(enable = "avx2")]
    fn four<T>(work: impl FnOnce() -> T) -> T {
        work()
    }
    #[inline(never)]
    #[target_feature(enable = "avx512f")]
    fn eight<T>(work: impl FnOnce() -> T) -> T {
        work()
    }
    debug_assert!(is_supported::<N>());
    // SAFETY: callers have checked for N-lane support, as the module documentation
    // requires.
    unsafe { if const { N == 4 } { four(work) } else { eight(work) } }
}

/// Applies the four-lane or the eight-lane intrinsic, depending on N.
macro_rules! either {
    ($four:ident, $eight:ident: $($lanes:expr),* $(; $other:expr)?) => {{
        const { assert!(N == 4 || N == 8) };
        // SAFETY: callers have checked for N-lane support. The register and `Lanes<N>`
        // have the same size, and any bit pattern is valid for both.
        unsafe {
            if const { N == 4 } {
                transmute_copy(&$four($(transmute_copy(&$lanes),)* $($other)?))
            } else {
                transmute_copy(&$eight($(transmute_copy(&$lanes),)* $($other)?))
            }
        }
    }};
}

impl<const N: usize> Lanes<N> {
    #[inline(always)]
    pub fn splat(number: u64) -> Self {
        either!(_mm256_set1_epi64x, _mm512_set1_epi64: ; number as i64)
    }

    /// Multiplies the low 32 bits of each pair of lanes.
    #[inline(always)]
    pub fn times(self, other: Self) -> Self {
        either!(_mm256_mul_epu32, _mm512_mul_epu32: self, other)
    }

    /// Multiplies like `times`, but on AVX2 reads `other` directly from memory.
    ///
    /// Otherwise the compiler loads all limbs of both factors, runs out of registers
    /// and spills most of them, which makes a product take 50 % longer.
    #[inline(always)]
    pub fn times_stored(self, other: &Self) -> Self {
        if const { N != 4 } {
            return self.times(*other);
        }
        // SAFETY: callers have checked for AVX2, and `other` holds four numbers.
        unsafe { transmute_copy(&times_at(transmute_copy(&self), other.0.as_ptr())) }
    }
}

/// # Safety
/// `other` points to four numbers.
#[inline]
#[target_feature(enable = "avx2")]
unsafe fn times_at(own: __m256i, other: *const u64) -> __m256i {
    let product;
    // SAFETY: the instruction only reads the four numbers at `other`.
    unsafe {
        asm!(
            "vpmuludq {}, {}, ymmword ptr [{}]",
            lateout(ymm_reg) product,
            in(ymm_reg) own,
            in(reg) other,
            options(pure, readonly, nostack, preserves_flags)
        );
    }
    product
}

macro_rules! operator {
    ($trait:ident<$of:ty>, $name:ident, $four:ident, $eight:ident) => {
        impl<const N: usize> $trait<$of> for Lanes<N> {
            type Output = Self;

            #[inline(always)]
            fn $name(self, other: $of) -> Self {
                either!($four, $eight: self, Self::from(other))
            }
        }
    };
}

operator!(Add<Self>, add, _mm256_add_epi64, _mm512_add_epi64);
operator!(Sub<Self>, sub, _mm256_sub_epi64, _mm512_sub_epi64);
operator!(BitAnd<Self>, bitand, _mm256_and_si256, _mm512_and_si512);
operator!(Shl<u64>, shl, _mm256_sllv_epi64, _mm512_sllv_epi64);
operator!(Shr<u64>, shr, _mm256_srlv_epi64, _mm512_srlv_epi64);

impl<const N: usize> From<u64> for Lanes<N> {
    #[inline(always)]
    fn from(number: u64) -> Self {
        Self::splat(number)
    }
}
