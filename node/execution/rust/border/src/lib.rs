//! What is in the Python module `chandlery_native`: bytes in, bytes out, the GIL released
//! meanwhile.
//!
//! Tuples instead of classes cross the border; `node/execution/native.py` gives them the
//! types of the executor's protocol.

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

/// Nanoseconds of CPU by phase since the process began.
#[pyfunction]
fn phases() -> std::collections::HashMap<&'static str, u64> {
    NAMES.into_iter().zip(spent_ns()).collect()
}

/// Keccak-256 of the bytes: ten times as fast as the Python package's.
#[pyfunction]
#[pyo3(name = "keccak256")]
fn keccak256_of<'py>(py: Python<'py>, data: &[u8]) -> Bound<'py, PyBytes> {
    PyBytes::new(py, keccak256(data).as_slice())
}

/// The root of the trie of a block's transactions or receipts.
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

/// Who signed the hash: sooner if it is the one that is expected. None if s is in its upper
/// half, if nobody did, or if something has another length.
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

/// (hash, sender, intrinsic gas) of a transaction of Cancun, or (hash, kind, message).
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

/// Runs one public state test: (state root, logs hash, reason of a refusal or "").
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

/// Gives the module all that is in it.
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
