//! The shared library that Python loads as `chandlery_native`.
//!
//! This crate is compiled last and on one core, so it is kept almost empty. The
//! bindings are in the `border` crate, which compiles in parallel with the executor.

#![cfg(feature = "python")]

use pyo3::prelude::*;

#[pymodule]
fn chandlery_native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    chandlery_border::fill(module)
}
