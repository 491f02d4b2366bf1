//! Selects the code for signatures and keccak: the libraries, or our own vector code.
//!
//! Vector code runs only if the processor has its instructions and it has passed a
//! known-answer test in this process. Otherwise the next lower level is used. AVX-512 is
//! off unless it is asked for, because continuous integration cannot always run it.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{LazyLock, OnceLock};

/// The environment variable that corresponds to the node's `[executor] crypto` setting.
const VARIABLE: &str = "CHANDLERY_EXECUTOR_CRYPTO";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// libsecp256k1, and the keccak of alloy.
    Library,
    Avx2,
    Avx512,
}

const LEVELS: [Level; 3] = [Level::Library, Level::Avx2, Level::Avx512];

impl Level {
    pub fn name(self) -> &'static str {
        ["library", "avx2", "avx512"][self as usize]
    }

    pub fn named(name: &str) -> Option<Self> {
        LEVELS.into_iter().find(|level| level.name() == name)
    }

    /// Whether this processor has the instructions.
    pub fn is_supported(self) -> bool {
        match self {
            Self::Library => true,
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => is_x86_feature_detected!("avx2"),
            #[cfg(target_arch = "x86_64")]
            Self::Avx512 => {
                is_x86_feature_detected!("avx512f")
                    && is_x86_feature_detected!("avx512vl")
            }
            #[cfg(not(target_arch = "x86_64"))]
            _ => false,
        }
    }
}

const UNSELECTED: u8 = u8::MAX;
static SELECTED: AtomicU8 = AtomicU8::new(UNSELECTED);
static DEFAULT: LazyLock<Level> = LazyLock::new(|| {
    let named = std::env::var(VARIABLE).ok().and_then(|name| Level::named(&name));
    named.unwrap_or(Level::Avx2)
});

/// Sets the highest level that may run from now on.
pub fn select(wanted: Level) {
    SELECTED.store(wanted as u8, Ordering::Relaxed);
}

/// One module's vector code, with the results of its known-answer test.
pub struct VectorCode {
    name: &'static str,
    /// The known-answer test. It must not call `level` on the code that it tests.
    self_test: fn(Level) -> bool,
    results: [OnceLock<bool>; LEVELS.len()],
}

impl VectorCode {
    pub const fn new(name: &'static str, self_test: fn(Level) -> bool) -> Self {
        Self { name, self_test, results: [const { OnceLock::new() }; LEVELS.len()] }
    }

    /// Returns the level in use, which this processor supports.
    pub fn level(&self) -> Level {
        let selected = usize::from(SELECTED.load(Ordering::Relaxed));
        self.best(LEVELS.get(selected).copied().unwrap_or_else(|| *DEFAULT)).0
    }

    /// Returns the highest usable level up to `wanted`, and the level that failed its
    /// test, if any. Each level also uses the code of the lower levels.
    pub fn best(&self, wanted: Level) -> (Level, Option<Level>) {
        let mut chosen = Level::Library;
        for level in [Level::Avx2, Level::Avx512] {
            if level > wanted || !level.is_supported() {
                break;
            }
            if !self.passes(level) {
                return (chosen, Some(level));
            }
            chosen = level;
        }
        (chosen, None)
    }

    fn passes(&self, level: Level) -> bool {
        *self.results[level as usize].get_or_init(|| {
            let passed = (self.self_test)(level);
            if !passed {
                let (name, level) = (self.name, level.name());
                eprintln!(
                    "the {level} code for {name} failed its self-test; it is off"
                );
            }
            passed
        })
    }
}

/// Returns whether a test can run a level on this processor. If not, it prints a notice
/// that bypasses output capture, so that a skipped path does not look like a pass.
#[cfg(test)]
pub fn can_try(level: Level) -> bool {
    use std::io::Write;
    if !level.is_supported() {
        let test = std::thread::current();
        let (test, level) = (test.name().unwrap_or_default(), level.name());
        writeln!(std::io::stderr(), "{test}: NOT TRIED with {level}").unwrap();
    }
    level.is_supported()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_that_fails_is_not_used_and_neither_is_any_above_it() {
        if can_try(Level::Avx2) {
            let found = VectorCode::new("a test", |level| level != Level::Avx2)
                .best(Level::Avx512);
            assert_eq!(found, (Level::Library, Some(Level::Avx2)));
        }
        if can_try(Level::Avx512) {
            let found = VectorCode::new("a test", |level| level != Level::Avx512)
                .best(Level::Avx512);
            assert_eq!(found, (Level::Avx2, Some(Level::Avx512)));
        }
    }
}
