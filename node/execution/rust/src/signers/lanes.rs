//! Four 64-bit numbers in a register of AVX2, or eight in one of AVX-512.
//!
//! The arithmetic above is written once for both. It is inlined into `compiled`, which has
//! the processor's features; outside of that it is right too, but slow.
//!
//! None of it may run with N lanes unless `is_supported::<N>()`. That is why it is private
//! to `signers`, whose two entrances ask.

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

/// Runs an expression in a function of its own, which is compiled for N lanes.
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
    // SAFETY: see above.
    unsafe { if const { N == 4 } { four(work) } else { eight(work) } }
}

/// The instruction for four lanes or that for eight, of some `Lanes<N>` and other operands.
macro_rules! either {
    ($four:ident, $eight:ident: $($lanes:expr),* $(; $other:expr)?) => {{
        const { assert!(N == 4 || N == 8) };
        // SAFETY: see above; register and lanes have one size, and any bytes are numbers.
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

    /// The products of the lower halves.
    #[inline(always)]
    pub fn times(self, other: Self) -> Self {
        either!(_mm256_mul_epu32, _mm512_mul_epu32: self, other)
    }

    /// The same, while the other stays in memory where registers are few.
    ///
    /// Left to itself the compiler loads all limbs of both factors, finds that AVX2 has not
    /// enough registers, and stores most of them again: a product takes half as long again.
    #[inline(always)]
    pub fn times_stored(self, other: &Self) -> Self {
        if const { N != 4 } {
            return self.times(*other);
        }
        // SAFETY: as in `either`; the other has four numbers.
        unsafe { transmute_copy(&times_at(transmute_copy(&self), other.0.as_ptr())) }
    }
}

/// # Safety
/// `other` points to four numbers.
#[inline]
#[target_feature(enable = "avx2")]
unsafe fn times_at(own: __m256i, other: *const u64) -> __m256i {
    let product;
    // SAFETY: it reads those numbers, and does nothing else.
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
