"""Tests of transactions that have an RLP list in place of a string, or the reverse."""

from contextlib import closing
from dataclasses import replace

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.execution.executor import ErrorKind
from chandlery.node.execution.pyevm import PyEvmExecutor
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of, authorization


@pytest.mark.parametrize("name", ["pyevm", "native"])
@pytest.mark.parametrize("tx_type", [0, 1, 2, 4])
def test_builder_rejects_any_field_of_the_wrong_rlp_shape(tmp_path, name, tx_type):
    executor_class = PyEvmExecutor
    if name == "native":
        pytest.importorskip("chandlery_native")
        from chandlery.node.execution.native import NativeExecutor

        executor_class = NativeExecutor
    bob, genesis = address_of("bob"), genesis_for()
    draft = Draft(bob, type=tx_type, authorizations=[authorization("bob", bob, 0)])
    prefix = bytes([tx_type]) if tx_type else b""
    fields = rlp.decode(draft.sign("alice").removeprefix(prefix))
    raws = [replace(draft, to=[]).sign("alice")]
    for index, field in enumerate(fields):
        wrong = b"" if isinstance(field, list) else []
        raws.append(prefix + rlp.encode([*fields[:index], wrong, *fields[index + 1 :]]))
    with closing(executor_class(tmp_path / "state", genesis)) as executor:
        built = LocalChain(executor, genesis).build(raws)
    assert not built.included_transaction_indexes
    kinds = [error.kind for _, error in built.refused_transactions]
    assert kinds == [ErrorKind.MALFORMED] * len(raws)


def test_stored_block_with_a_list_as_recipient_stays_valid(tmp_path, monkeypatch):
    genesis, raw = genesis_for(), Draft(to=[]).sign("alice")
    with (
        closing(PyEvmExecutor(tmp_path / "old", genesis)) as old,
        monkeypatch.context() as patch,
    ):
        patch.setattr(
            "chandlery.node.execution.pyevm.validate_recipient_encoding",
            lambda *_: None,
        )
        built = LocalChain(old, genesis).build([raw])
    assert built.included_transaction_indexes == (0,)
    with closing(PyEvmExecutor(tmp_path / "new", genesis)) as new:
        assert new.execute(built.block).digest == built.execution_result.digest
        assert new.recover_senders([raw])[0].sender == address_of("alice")
