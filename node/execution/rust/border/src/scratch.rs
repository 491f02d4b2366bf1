//! Python bindings for scratch states.

use std::sync::{Mutex, MutexGuard, PoisonError};

use native::scratch::{Call, Outcome};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyInt};
use revm::context_interface::transaction::AccessListItem;

use crate::convert::{
    CallTuple, EnvTuple, OverrideTuple, address, call, env, hash32, number, overrides,
    word,
};
use crate::errors::{Usage, raised};
use crate::view::{View, options_of};

/// A writable copy of a state whose changes are never committed.
#[pyclass(frozen)]
pub struct Scratch {
    inner: Mutex<native::scratch::Scratch>,
}

type LogTuple<'py> =
    (Bound<'py, PyBytes>, Vec<Bound<'py, PyBytes>>, Bound<'py, PyBytes>);
/// A call result as (output, gas used, error, logs, gas before refunds, trace JSON,
/// observed bits).
type OutcomeTuple<'py> =
    (Bound<'py, PyBytes>, u64, String, Vec<LogTuple<'py>>, u64, Option<String>, u8);

/// An access list as (address, slots) pairs.
type Listed<'py> = Vec<(Bound<'py, PyBytes>, Vec<Bound<'py, PyInt>>)>;

impl Scratch {
    pub fn new(inner: native::scratch::Scratch) -> Self {
        Self { inner: Mutex::new(inner) }
    }

    fn lock(&self) -> MutexGuard<'_, native::scratch::Scratch> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Converts a call tuple. Invalid input yields a failed outcome instead of an
/// exception.
fn call_or_refusal(
    py: Python<'_>,
    asked: CallTuple<'_>,
    blobs: Option<(Vec<PyBackedBytes>, u128)>,
) -> PyResult<Result<Call, Outcome>> {
    match call(asked, blobs) {
        Err(error) if error.is_instance_of::<Usage>(py) => {
            Ok(Err(Outcome::failed(error.value(py).to_string())))
        }
        asked => asked.map(Ok),
    }
}

fn outcome(py: Python<'_>, outcome: Outcome) -> OutcomeTuple<'_> {
    let bytes = |raw: &[u8]| PyBytes::new(py, raw);
    let log = |log: &alloy_primitives::Log| {
        let topics = log.topics().iter().map(|topic| bytes(topic.as_slice())).collect();
        (bytes(log.address.as_slice()), topics, bytes(&log.data.data))
    };
    let logs = outcome.logs.iter().map(log).collect();
    let Outcome { gas_used, gas_spent, error, trace, observed, .. } = outcome;
    (bytes(&outcome.output), gas_used, error, logs, gas_spent, trace, observed)
}

#[pymethods]
impl Scratch {
    fn balance<'py>(&self, py: Python<'py>, at: &[u8]) -> PyResult<Bound<'py, PyInt>> {
        word(py, &self.lock().account(&address(at)?).map_err(raised)?.balance)
    }

    fn nonce(&self, at: &[u8]) -> PyResult<u64> {
        Ok(self.lock().account(&address(at)?).map_err(raised)?.nonce)
    }

    fn code<'py>(&self, py: Python<'py>, at: &[u8]) -> PyResult<Bound<'py, PyBytes>> {
        Ok(PyBytes::new(py, &self.lock().code(&address(at)?).map_err(raised)?))
    }

    fn slot<'py>(
        &self,
        py: Python<'py>,
        at: &[u8],
        slot: &Bound<'py, PyInt>,
    ) -> PyResult<Bound<'py, PyInt>> {
        word(py, &self.lock().slot(&address(at)?, &number(slot)?).map_err(raised)?)
    }

    /// Returns the maximum gas limit of a transaction.
    #[getter]
    fn max_gas(&self) -> u64 {
        self.lock().max_gas()
    }

    fn edit(&self, given: Vec<OverrideTuple<'_>>) -> PyResult<()> {
        self.lock().edit(&overrides(given)?).map_err(raised)
    }

    /// Runs a call. `tracer` optionally gives a tracer's name and its options as JSON.
    #[pyo3(signature = (asked, tracer=None, blobs=None))]
    fn run<'py>(
        &self,
        py: Python<'py>,
        asked: CallTuple<'py>,
        tracer: Option<(String, String)>,
        blobs: Option<(Vec<PyBackedBytes>, u128)>,
    ) -> PyResult<OutcomeTuple<'py>> {
        let asked = match call_or_refusal(py, asked, blobs)? {
            Err(refusal) => return Ok(outcome(py, refusal)),
            Ok(asked) => asked,
        };
        let tracer = tracer.as_ref().map(options_of).transpose()?;
        let tracer = tracer.as_ref().map(|(name, options)| (*name, options));
        let done = py.detach(|| self.lock().run(&asked, tracer)).map_err(raised)?;
        Ok(outcome(py, done))
    }

    /// Returns the call's outcome and an access list of everything that it touches. The
    /// list is None if the call is malformed.
    #[pyo3(signature = (asked, blobs=None))]
    fn access_list<'py>(
        &self,
        py: Python<'py>,
        asked: CallTuple<'py>,
        blobs: Option<(Vec<PyBackedBytes>, u128)>,
    ) -> PyResult<(OutcomeTuple<'py>, Option<Listed<'py>>)> {
        let asked = match call_or_refusal(py, asked, blobs)? {
            Err(refusal) => return Ok((outcome(py, refusal), None)),
            Ok(asked) => asked,
        };
        let found = py.detach(|| self.lock().access_list(&asked)).map_err(raised)?;
        let (done, listed) = found;
        let item = |item: &AccessListItem| {
            let slots = item.storage_keys.iter().map(|key| word(py, &(*key).into()));
            let at = PyBytes::new(py, item.address.as_slice());
            Ok((at, slots.collect::<PyResult<_>>()?))
        };
        let listed = listed.iter().map(item).collect::<PyResult<_>>()?;
        Ok((outcome(py, done), Some(listed)))
    }

    /// Starts the next simulated block; `parent` is the hash of the previous block.
    fn begin_block(
        &self,
        py: Python<'_>,
        block_env: EnvTuple,
        parent: &[u8],
        beacon_root: &[u8],
    ) -> PyResult<()> {
        let env = env(&block_env)?;
        let (parent, root) = (hash32(parent)?, hash32(beacon_root)?);
        py.detach(|| self.lock().begin_block(env, parent, root)).map_err(raised)
    }

    fn end_block(&self, py: Python<'_>) -> PyResult<()> {
        py.detach(|| self.lock().end_block()).map_err(raised)
    }

    #[pyo3(signature = (with_trie=None))]
    fn root<'py>(
        &self,
        py: Python<'py>,
        with_trie: Option<&View>,
    ) -> PyResult<Bound<'py, PyBytes>> {
        let root = py
            .detach(|| self.lock().root(with_trie.map(|view| &view.inner)))
            .map_err(raised)?;
        Ok(PyBytes::new(py, root.as_slice()))
    }

    fn copy(&self) -> Self {
        Self::new(self.lock().clone())
    }
}
