//! Python bindings for importing a state snapshot.

use std::path::PathBuf;

use native::store::Position;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::convert::{hash32, slices};
use crate::errors::{Usage, raised};

/// Builds a state folder from chunks.
#[pyclass]
pub struct Importer {
    inner: native::snapshot::Importer,
}

#[pymethods]
impl Importer {
    #[new]
    fn new(folder: PathBuf, genesis: &[u8]) -> PyResult<Self> {
        let inner = native::snapshot::Importer::open(&folder, hash32(genesis)?);
        Ok(Self { inner: inner.map_err(raised)? })
    }

    fn add(&mut self, accounts: &[u8], codes: Vec<PyBackedBytes>) -> PyResult<()> {
        self.inner.add(accounts, &slices(&codes)).map_err(raised)
    }

    /// Completes the import and returns the state root. `digests` holds the hashes of
    /// block `number` and its ancestors, newest first.
    fn finish<'py>(
        &mut self,
        py: Python<'py>,
        number: u64,
        digests: Vec<PyBackedBytes>,
    ) -> PyResult<Bound<'py, PyBytes>> {
        let ancestors: Vec<_> =
            digests.iter().map(|digest| hash32(digest)).collect::<PyResult<_>>()?;
        let digest =
            *ancestors.first().ok_or_else(|| Usage::new_err("no block hash"))?;
        let root = self.inner.finish(Position { number, digest, ancestors });
        Ok(PyBytes::new(py, root.map_err(raised)?.as_slice()))
    }

    fn close(&self) {
        self.inner.close();
    }
}
