"""Tests of which logged values outlive their blocks."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from eth_abi import encode

from chandlery.node.chain.block import Log, Receipt, encode_receipt
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.storage.block_store import (
    BLOCKS_FILE,
    SqliteBlockStore,
    export_preimages,
)
from chandlery.node.storage.preimages import MAX_PREIMAGE_BYTES, extract_preimages
from tests.node.storage.samples import BINDING, GENESIS, GENESIS_HASH, final_after


def receipt(value: bytes, digest: bytes | None = None) -> bytes:
    data = encode(["bytes32", "bytes"], [digest or keccak256(value), value])
    logs = tuple(Log(bytes(20), (), each) for each in (b"", data[:70], data))
    return encode_receipt(Receipt(2, True, 1, bytes(256), logs))


@pytest.mark.parametrize("size", [1, 32, 146, MAX_PREIMAGE_BYTES])
def test_preimage_is_extracted_from_log_containing_its_hash(size: int) -> None:
    assert extract_preimages([receipt(b"a" * size)]) == [b"a" * size]


def test_oversized_or_mismatched_preimage_is_ignored() -> None:
    too_long = receipt(bytes(MAX_PREIMAGE_BYTES + 1))
    assert extract_preimages([too_long, receipt(b"a", keccak256(b"b"))]) == []


def test_export_includes_hash_preimages_logged_before_its_first_block(
    tmp_path: Path,
) -> None:
    SqliteBlockStore.create(tmp_path, GENESIS_HASH, BINDING.store_id)
    first = replace(final_after(GENESIS), receipts=(receipt(b"omitted"),))
    second = replace(final_after(first.header), receipts=(receipt(b"included"),))
    with closing(SqliteBlockStore(tmp_path)) as store:
        store.append_verified_blocks([first, second])
        store.add_preimages([b"kept", b"kept"])
        assert store.preimage(keccak256(b"kept")) == b"kept"
    with closing(sqlite3.connect(tmp_path / BLOCKS_FILE)) as connection:
        assert list(export_preimages(connection, 2)) == [[b"kept", b"omitted"]]
        connection.execute("DROP TABLE preimages")  # Earlier releases have no table.
        assert list(export_preimages(connection, 2)) == [[b"omitted"]]
    with closing(SqliteBlockStore(tmp_path)) as store:
        assert store.preimage(keccak256(b"kept")) is None
