//! The contents of the Python module `chandlery_native`. Its functions exchange bytes
//! and release the GIL during long work.
//!
//! Results are passed as plain tuples. `node/execution/native.py` converts them to the
//! types of the executor protocol.

mod convert;
mod dev;
mod errors;
mod executor;
mod receipts;
mod scratch;
mod snapshot;
mod view;

use alloy_primitives::keccak256;
use native::phases::{NAMES, spent_ns};
use native::signers::{Signed, recover_from};
use native::simd::{self, Level};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use convert::refusal;
use errors::{Broken, Distant, Invalid, Late, Unknown, Usage, raised};

/// Returns the CPU nanoseconds spent in each phase since the process started.
#[pyfunction]
fn phases() -> std::collections::HashMap<&'static str, u64> {
    NAMES.into_iter().zip(spent_ns()).collect()
}

/// Computes Keccak-256, about ten times as fast as the Python package does.
#[pyfunction]
#[pyo3(name = "keccak256")]
fn keccak256_of<'py>(py: Python<'py>, data: &[u8]) -> Bound<'py, PyBytes> {
    PyBytes::new(py, keccak256(data).as_slice())
}

/// Returns the trie root of a block's transactions or receipts.
#[pyfunction]
fn list_root<'py>(py: Python<'py>, items: Vec<PyBackedBytes>) -> Bound<'py, PyBytes> {
    let root = native::trie::list::list_root(&convert::slices(&items));
    PyBytes::new(py, root.as_slice())
}

/// Selects the code for signatures and keccak: "library", "avx2" or "avx512". Returns the
/// level in use, and one that failed its self-test, if any.
#[pyfunction]
fn select_crypto(wanted: &str) -> PyResult<(&'static str, Option<&'static str>)> {
    let Some(wanted) = Level::named(wanted) else {
        return Err(Usage::new_err("the level is library, avx2 or avx512"));
    };
    let keccak = native::keccak::VECTOR_CODE.best(wanted);
    let (chosen, failed) = keccak.min(native::signers::VECTOR_CODE.best(wanted));
    simd::select(chosen);
    Ok((chosen.name(), failed.map(Level::name)))
}

/// Recovers the signer of a hash, which is faster if the signer is `likely`. Returns
/// None if the signature is invalid or has a high s, or if an argument has the wrong
/// length.
#[pyfunction]
fn recover_signer<'py>(
    py: Python<'py>,
    hash: &[u8],
    signature: &[u8],
    likely: &[u8],
) -> Option<Bound<'py, PyBytes>> {
    let signed = Signed::parse(hash.try_into().ok()?, signature.try_into().ok()?)?;
    let signer = recover_from(likely.try_into().ok()?, &signed)?;
    Some(PyBytes::new(py, signer.as_slice()))
}

/// Returns (hash, sender, intrinsic gas) under Cancun rules, or (hash, kind, message)
/// if the transaction is rejected.
#[pyfunction]
fn inspect_transaction<'py>(
    py: Python<'py>,
    raw: PyBackedBytes,
    chain_id: u64,
) -> PyResult<Bound<'py, PyAny>> {
    match native::tx::inspect(&raw, chain_id) {
        Err(why) => Ok(refusal(py, &raw, &why).into_pyobject(py)?.into_any()),
        Ok((sender, gas)) => {
            let hash = PyBytes::new(py, keccak256(&raw).as_slice());
            let found = (hash, PyBytes::new(py, sender.as_slice()), gas);
            Ok(found.into_pyobject(py)?.into_any())
        }
    }
}

/// Runs one Ethereum state test and returns (state root, logs hash, rejection reason).
/// The reason is empty if the transaction was accepted.
#[pyfunction]
fn run_state_test<'py>(
    py: Python<'py>,
    pre: &str,
    env: &str,
    tx: &str,
    fork: &str,
) -> PyResult<(Bound<'py, PyBytes>, Bound<'py, PyBytes>, String)> {
    let (root, logs, refused) =
        py.detach(|| native::statetest::run(pre, env, tx, fork)).map_err(raised)?;
    Ok((PyBytes::new(py, root.as_slice()), PyBytes::new(py, logs.as_slice()), refused))
}

/// Registers all classes, exceptions and functions in the Python module.
pub fn fill(module: &Bound<'_, PyModule>) -> PyResult<()> {
    native::allocator::keep_freed_memory();
    let py = module.py();
    module.add_class::<executor::Executor>()?;
    module.add_class::<dev::DevExecutor>()?;
    module.add_class::<view::View>()?;
    module.add_class::<scratch::Scratch>()?;
    module.add_class::<snapshot::Importer>()?;
    module.add("Invalid", py.get_type::<Invalid>())?;
    module.add("Unknown", py.get_type::<Unknown>())?;
    module.add("Distant", py.get_type::<Distant>())?;
    module.add("Late", py.get_type::<Late>())?;
    module.add("Usage", py.get_type::<Usage>())?;
    module.add("Broken", py.get_type::<Broken>())?;
    module.add("HARDFORKS", native::machine::FORKS.map(|(name, _)| name))?;
    module.add("CONTINUES", true)?;
    module.add("CHECKS_OVERFLOW", true)?;
    module.add("HAS_CPU_BUDGET", true)?;
    module.add("NEWEST_FORK", native::machine::FORKS.len() - 1)?;
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_function(wrap_pyfunction!(phases, module)?)?;
    module.add_function(wrap_pyfunction!(keccak256_of, module)?)?;
    module.add_function(wrap_pyfunction!(list_root, module)?)?;
    module.add_function(wrap_pyfunction!(recover_signer, module)?)?;
    module.add_function(wrap_pyfunction!(select_crypto, module)?)?;
    module.add_function(wrap_pyfunction!(inspect_transaction, module)?)?;
    module.add_function(wrap_pyfunction!(receipts::receipts_json, module)?)?;
    module.add_function(wrap_pyfunction!(run_state_test, module)?)
}
