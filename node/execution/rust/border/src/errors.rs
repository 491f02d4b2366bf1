//! The exceptions of the module.

use native::error::Trouble;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;

pyo3::create_exception!(chandlery_native, Invalid, PyException);
pyo3::create_exception!(chandlery_native, Unknown, PyException);
pyo3::create_exception!(chandlery_native, Distant, Unknown);
pyo3::create_exception!(chandlery_native, Late, PyException);
pyo3::create_exception!(chandlery_native, Usage, PyException);
pyo3::create_exception!(chandlery_native, Broken, PyException);

/// Converts an executor error to the matching Python exception.
pub fn raised<T: Into<Trouble>>(trouble: T) -> PyErr {
    let trouble = trouble.into();
    let message = trouble.to_string();
    match trouble {
        Trouble::Invalid(_) => Invalid::new_err(message),
        Trouble::Unknown(_) => Unknown::new_err(message),
        Trouble::Distant(_) => Distant::new_err(message),
        Trouble::Late(_) => Late::new_err(message),
        Trouble::Usage(_) => Usage::new_err(message),
        Trouble::Fault(_) => Broken::new_err(message),
    }
}
