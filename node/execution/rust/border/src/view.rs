//! Python bindings for read-only state views.

use alloy_primitives::Address;
use native::error::Fault;
use native::state::Account;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyInt};

use crate::convert::{
    CallTuple, EnvTuple, address, call, env, hash32, number, slices, word,
};
use crate::errors::{Usage, raised};
use crate::executor::{BuiltTuple, built_tuple, limits_of};
use crate::scratch::Scratch;

/// A read-only view of one committed state.
#[pyclass(frozen)]
pub struct View {
    pub inner: native::view::View,
}

type Nodes<'py> = Vec<Bound<'py, PyBytes>>;
type SlotProofs<'py> = Vec<(Bound<'py, PyInt>, Bound<'py, PyInt>, Nodes<'py>)>;
/// A proof as (balance, nonce, code hash, storage root, account proof, storage proofs).
type ProofTuple<'py> = (
    Bound<'py, PyInt>,
    u64,
    Bound<'py, PyBytes>,
    Bound<'py, PyBytes>,
    Nodes<'py>,
    SlotProofs<'py>,
);

impl View {
    pub fn new(inner: native::view::View) -> Self {
        Self { inner }
    }

    fn account(&self, py: Python<'_>, at: &[u8]) -> PyResult<Account> {
        let at = address(at)?;
        self.read(py, || self.inner.account(&at))
    }

    /// Runs a read. Only archive reads release the GIL, because a trie read takes less
    /// time than a GIL handover.
    fn read<T: Send>(
        &self,
        py: Python<'_>,
        read: impl Send + FnOnce() -> Result<T, Fault>,
    ) -> PyResult<T> {
        if self.has_trie() { read() } else { py.detach(read) }.map_err(raised)
    }
}

fn nodes<'py>(py: Python<'py>, nodes: &[Vec<u8>]) -> Nodes<'py> {
    nodes.iter().map(|node| PyBytes::new(py, node)).collect()
}

#[pymethods]
impl View {
    /// Returns false for a view that reads through the history index.
    #[getter]
    fn has_trie(&self) -> bool {
        self.inner.version.state.has_trie()
    }

    /// Exports the chunk that starts at a 64-byte cursor as (accounts, codes, next
    /// cursor). The next cursor is None after the last chunk.
    fn export<'py>(
        &self,
        py: Python<'py>,
        cursor: &[u8],
        leaves: usize,
    ) -> PyResult<(Bound<'py, PyBytes>, Nodes<'py>, Option<Bound<'py, PyBytes>>)> {
        let (account, slot) = cursor.split_at(cursor.len() / 2);
        let start = (hash32(account)?, hash32(slot)?);
        let (state, store) = (&self.inner.version.state, self.inner.store());
        let chunk = py.detach(|| native::snapshot::export(state, store, start, leaves));
        let chunk = chunk.map_err(raised)?;
        let codes = chunk.codes.iter().map(|code| PyBytes::new(py, code)).collect();
        let next = chunk.next.map(|(a, b)| PyBytes::new(py, &[a.0, b.0].concat()));
        Ok((PyBytes::new(py, &chunk.accounts), codes, next))
    }

    fn balance<'py>(&self, py: Python<'py>, at: &[u8]) -> PyResult<Bound<'py, PyInt>> {
        word(py, &self.account(py, at)?.balance)
    }

    fn nonce(&self, py: Python<'_>, at: &[u8]) -> PyResult<u64> {
        Ok(self.account(py, at)?.nonce)
    }

    fn code<'py>(&self, py: Python<'py>, at: &[u8]) -> PyResult<Bound<'py, PyBytes>> {
        let at = address(at)?;
        Ok(PyBytes::new(py, &self.read(py, || self.inner.code(&at))?))
    }

    fn slot<'py>(
        &self,
        py: Python<'py>,
        at: &[u8],
        slot: &Bound<'py, PyInt>,
    ) -> PyResult<Bound<'py, PyInt>> {
        let (at, slot) = (address(at)?, number(slot)?);
        word(py, &self.read(py, || self.inner.slot(&at, &slot))?)
    }

    /// Returns an account's storage root, or None if only a rewind can compute it.
    fn storage_root<'py>(
        &self,
        py: Python<'py>,
        at: &[u8],
    ) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let at = address(at)?;
        let root = self.read(py, || self.inner.version.state.storage_root(&at))?;
        Ok(root.map(|root| PyBytes::new(py, root.as_slice())))
    }

    /// Returns the nonce and balance of each account.
    fn accounts<'py>(
        &self,
        py: Python<'py>,
        given: Vec<PyBackedBytes>,
    ) -> PyResult<Vec<(u64, Bound<'py, PyInt>)>> {
        let given: PyResult<Vec<Address>> =
            given.iter().map(|at| address(at)).collect();
        let given = given?;
        let found: Result<Vec<_>, _> =
            py.detach(|| given.iter().map(|at| self.inner.account(at)).collect());
        let convert =
            |account: Account| Ok((account.nonce, word(py, &account.balance)?));
        found.map_err(raised)?.into_iter().map(convert).collect()
    }

    /// Returns a writable copy of this state in the given block environment.
    fn scratch(&self, block_env: EnvTuple) -> PyResult<Scratch> {
        Ok(Scratch::new(self.inner.scratch(env(&block_env)?).map_err(raised)?))
    }

    /// Returns the call's output if more gas could not change it, and None if the call
    /// fails or may depend on its gas. This holds the GIL, so the gas limit must be
    /// small.
    fn output_with_any_gas<'py>(
        &self,
        py: Python<'py>,
        asked: CallTuple<'py>,
        block_env: EnvTuple,
    ) -> PyResult<Option<Bound<'py, PyBytes>>> {
        if !self.has_trie() {
            return Ok(None);
        }
        let (call, env) = (call(asked, None)?, env(&block_env)?);
        let output = self.inner.output_with_any_gas(&call, env).map_err(raised)?;
        Ok(output.map(|output| PyBytes::new(py, &output)))
    }

    /// Returns a view of the same state as that of block `number`. `digests` are the
    /// hashes of that block and of those before it, newest first.
    fn with_ancestors(
        &self,
        number: u64,
        digests: Vec<PyBackedBytes>,
    ) -> PyResult<Self> {
        let digests = digests.iter().map(|digest| hash32(digest));
        Ok(Self::new(
            self.inner.with_ancestors(number, digests.collect::<PyResult<_>>()?),
        ))
    }

    /// Builds a block like the executor's `build`, and also returns a view of the new
    /// state.
    fn build<'py>(
        &self,
        py: Python<'py>,
        parent: PyBackedBytes,
        block_env: EnvTuple,
        raws: Vec<PyBackedBytes>,
        limits: (u64, usize, u64),
    ) -> PyResult<(BuiltTuple<'py>, Self)> {
        let (env, limits) = (env(&block_env)?, limits_of(limits));
        let built =
            py.detach(|| self.inner.build(&parent, env, &slices(&raws), &limits));
        let (built, after) = built.map_err(raised)?;
        Ok((built_tuple(py, built, &raws)?, Self::new(after)))
    }

    fn proof<'py>(
        &self,
        py: Python<'py>,
        at: &[u8],
        slots: Vec<Bound<'py, PyInt>>,
    ) -> PyResult<ProofTuple<'py>> {
        let at = address(at)?;
        let slots: Vec<_> = slots.iter().map(number).collect::<PyResult<_>>()?;
        let proof = py.detach(|| self.inner.proof(&at, &slots)).map_err(raised)?;
        let account = &proof.account;
        let mut storage = Vec::new();
        for (slot, value, path) in &proof.storage_proofs {
            storage.push((word(py, slot)?, word(py, value)?, nodes(py, path)));
        }
        Ok((
            word(py, &account.balance)?,
            account.nonce,
            PyBytes::new(py, account.code_hash.as_slice()),
            PyBytes::new(py, account.storage_root().as_slice()),
            nodes(py, &proof.account_proof),
            storage,
        ))
    }

    /// Returns a JSON trace of each transaction in the block, or only of the one at
    /// `only`.
    fn trace_block(
        &self,
        py: Python<'_>,
        block: PyBackedBytes,
        only: Option<usize>,
        tracer: (String, String),
    ) -> PyResult<Vec<String>> {
        let (name, options) = options_of(&tracer)?;
        py.detach(|| self.inner.trace_block(&block, only, (name, &options)))
            .map_err(raised)
    }
}

pub fn options_of(tracer: &(String, String)) -> PyResult<(&str, serde_json::Value)> {
    let (name, options) = tracer;
    let options = serde_json::from_str(options)
        .map_err(|error| Usage::new_err(format!("tracer options: {error}")))?;
    Ok((name, options))
}
