//! Receipts as JSON, for JSON-RPC.

use alloy_primitives::Address;
use native::receipts::{Place, json};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::convert::{address, hash32, slices};
use crate::errors::Usage;

/// Encodes a block's receipts as the JSON of `eth_getBlockReceipts`. `place` holds the
/// block's number, hash, timestamp and base fee.
#[pyfunction]
pub fn receipts_json<'py>(
    py: Python<'py>,
    place: (u64, PyBackedBytes, u64, u128),
    raws: Vec<PyBackedBytes>,
    receipts: Vec<PyBackedBytes>,
    senders: Vec<PyBackedBytes>,
) -> PyResult<Bound<'py, PyBytes>> {
    let (number, digest, timestamp, base_fee) = place;
    let place = Place { number, digest: hash32(&digest)?, timestamp, base_fee };
    let senders: Vec<Address> =
        senders.iter().map(|raw| address(raw)).collect::<PyResult<_>>()?;
    let made = py.detach(|| json(&place, &slices(&raws), &slices(&receipts), &senders));
    Ok(PyBytes::new(py, &made.map_err(Usage::new_err)?))
}
