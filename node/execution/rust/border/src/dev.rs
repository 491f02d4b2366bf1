//! Python bindings for the dev chain's executor.

use std::time::Duration;

use alloy_primitives::Address;
use native::dev::DevEngine;
use native::error::Trouble;
use native::propose::Chain;
use native::remote::{Known, Remote};
use native::state::Account;
use native::store::decode_code;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyInt};

use crate::convert::{
    EnvTuple, ExecutedTuple, OverrideTuple, address, executed, hash32, number,
    overrides, word,
};
use crate::errors::{Usage, raised};
use crate::executor::{BuiltTuple, build, recover, view_of};
use crate::view::View;

/// An in-memory executor that supports the dev chain's state edits and rollbacks.
#[pyclass(frozen)]
pub struct DevExecutor {
    engine: DevEngine,
}

/// A dumped account as (address, nonce, balance, code, slots).
type DumpedTuple<'py> = (
    Bound<'py, PyBytes>,
    u64,
    Bound<'py, PyInt>,
    Bound<'py, PyBytes>,
    Vec<(Bound<'py, PyInt>, Bound<'py, PyInt>)>,
);

/// An upstream account as (address, nonce, balance, code).
type AccountTuple<'py> = (PyBackedBytes, u64, Bound<'py, PyInt>, PyBackedBytes);
type MissingTuple<'py> =
    (Vec<Bound<'py, PyBytes>>, Vec<(Bound<'py, PyBytes>, Bound<'py, PyInt>)>, Vec<u64>);

impl DevExecutor {
    fn remote(&self) -> PyResult<&Remote> {
        let remote = self.engine.remote();
        remote.ok_or_else(|| Usage::new_err("this chain is not a fork"))
    }
}

#[pymethods]
impl DevExecutor {
    /// Creates the executor from the genesis JSON and the genesis header's RLP. For a
    /// fork, `forked` is the hash of the upstream block that the header represents.
    #[new]
    #[pyo3(signature = (genesis, header, forked=None, number_ahead=0))]
    fn new(
        py: Python<'_>,
        genesis: PyBackedBytes,
        header: PyBackedBytes,
        forked: Option<PyBackedBytes>,
        number_ahead: u64,
    ) -> PyResult<Self> {
        let forked = forked.map(|digest| hash32(&digest)).transpose()?;
        py.detach(|| {
            let genesis = serde_json::from_slice(&genesis)
                .map_err(|error| Trouble::Usage(format!("genesis: {error}")))?;
            let engine = DevEngine::new(&genesis, &header, forked, number_ahead)?;
            Ok(Self { engine })
        })
        .map_err(raised::<Trouble>)
    }

    /// Returns the height and hash of the latest committed block.
    #[getter]
    fn committed<'py>(&self, py: Python<'py>) -> PyResult<(u64, Bound<'py, PyBytes>)> {
        let position = &self.engine.head().map_err(raised)?.position;
        Ok((position.number, PyBytes::new(py, position.digest.as_slice())))
    }

    /// Returns the same as `committed`, because a dev chain has no disk to lag behind.
    #[getter]
    fn durable<'py>(&self, py: Python<'py>) -> PyResult<(u64, Bound<'py, PyBytes>)> {
        self.committed(py)
    }

    fn recover<'py>(
        &self,
        py: Python<'py>,
        raws: Vec<PyBackedBytes>,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        recover(py, &self.engine, &raws)
    }

    /// Notes the sender of a transaction that the dev chain has signed itself.
    fn remember_sender(&self, hash: &[u8], sender: &[u8]) -> PyResult<()> {
        self.engine.checker().remember_sender(hash32(hash)?, address(sender)?);
        Ok(())
    }

    fn build<'py>(
        &self,
        py: Python<'py>,
        parent: PyBackedBytes,
        block_env: EnvTuple,
        raws: Vec<PyBackedBytes>,
        limits: (u64, usize, u64),
    ) -> PyResult<BuiltTuple<'py>> {
        build(py, &self.engine, (&parent, block_env), &raws, limits)
    }

    #[pyo3(signature = (block, time_ms=None))]
    fn execute<'py>(
        &self,
        py: Python<'py>,
        block: PyBackedBytes,
        time_ms: Option<u64>,
    ) -> PyResult<ExecutedTuple<'py>> {
        let time = time_ms.map(Duration::from_millis);
        let done = py.detach(|| self.engine.execute(&block, time)).map_err(raised)?;
        executed(py, &done)
    }

    fn commit(&self, py: Python<'_>, digest: &[u8]) -> PyResult<()> {
        let digest = hash32(digest)?;
        py.detach(|| self.engine.commit(&digest)).map_err(raised)
    }

    fn discard(&self, digest: &[u8]) -> PyResult<()> {
        self.engine.discard(&hash32(digest)?);
        Ok(())
    }

    fn view(&self, py: Python<'_>, digest: &[u8]) -> PyResult<View> {
        view_of(py, &self.engine, &hash32(digest)?)
    }

    /// Applies account overrides to the latest state.
    fn edit(&self, py: Python<'_>, edits: Vec<OverrideTuple<'_>>) -> PyResult<()> {
        let edits = overrides(edits)?;
        py.detach(|| self.engine.edit(&edits)).map_err(raised)
    }

    /// Advances to a block without executing the empty ones up to it.
    fn skip_to(&self, number: u64, digests: Vec<PyBackedBytes>) -> PyResult<()> {
        let digests = digests.iter().map(|digest| hash32(digest));
        let digests = digests.collect::<PyResult<Vec<_>>>()?;
        self.engine.skip_to(number, &digests).map_err(raised)
    }

    fn mark(&self) -> usize {
        self.engine.mark()
    }

    fn rewind(&self, py: Python<'_>, mark: usize) -> PyResult<()> {
        py.detach(|| self.engine.rewind(mark)).map_err(raised)
    }

    fn set_chain_id(&self, chain_id: u64) {
        self.engine.set_chain_id(chain_id);
    }

    /// Returns every account in the latest state, sorted by address.
    fn dump<'py>(&self, py: Python<'py>) -> PyResult<Vec<DumpedTuple<'py>>> {
        let accounts = py.detach(|| self.engine.dump()).map_err(raised)?;
        let convert = |account: &native::dev::Dumped| {
            let slots = account.slots.iter();
            let slots =
                slots.map(|(slot, value)| Ok((word(py, slot)?, word(py, value)?)));
            Ok((
                PyBytes::new(py, account.address.as_slice()),
                account.nonce,
                word(py, &account.balance)?,
                PyBytes::new(py, &account.code),
                slots.collect::<PyResult<_>>()?,
            ))
        };
        accounts.iter().map(convert).collect()
    }

    /// Adds data fetched from the upstream chain: accounts as (address, nonce, balance,
    /// code), slots as (address, slot, value) and block hashes as (number, hash).
    fn learn(
        &self,
        accounts: Vec<AccountTuple<'_>>,
        slots: Vec<(PyBackedBytes, Bound<'_, PyInt>, Bound<'_, PyInt>)>,
        digests: Vec<(u64, PyBackedBytes)>,
    ) -> PyResult<()> {
        let account = |(at, nonce, balance, code): AccountTuple<'_>| {
            let code = decode_code(code.to_vec().into());
            let code_hash = code.hash_slow();
            let balance = number(&balance)?;
            let account = Account { nonce, balance, code_hash, storage: None };
            Ok((address(&at)?, account, code))
        };
        let slots = slots.iter();
        let slots = slots
            .map(|(at, slot, word)| Ok((address(at)?, number(slot)?, number(word)?)));
        let digests = digests.iter();
        self.remote()?.learn(Known {
            accounts: accounts.into_iter().map(account).collect::<PyResult<_>>()?,
            slots: slots.collect::<PyResult<_>>()?,
            digests: digests
                .map(|(at, digest)| Ok((*at, hash32(digest)?)))
                .collect::<PyResult<_>>()?,
        });
        Ok(())
    }

    /// Returns the accounts, slots and block numbers that were needed but not available
    /// since the last call to `learn`.
    fn missing<'py>(&self, py: Python<'py>) -> PyResult<MissingTuple<'py>> {
        let missing = self.remote()?.missing();
        let bytes = |at: &Address| PyBytes::new(py, at.as_slice());
        let slots = missing.slots.iter();
        let slots = slots.map(|(at, slot)| Ok((bytes(at), word(py, slot)?)));
        Ok((
            missing.accounts.iter().map(bytes).collect(),
            slots.collect::<PyResult<_>>()?,
            missing.digests.into_iter().collect(),
        ))
    }

    /// Returns the number of state layers, hash preimages and bytecodes in memory.
    #[getter]
    fn held(&self) -> (usize, usize, usize) {
        self.engine.held()
    }

    /// Does nothing, because a dev executor has no open files.
    fn close(&self) {}
}
