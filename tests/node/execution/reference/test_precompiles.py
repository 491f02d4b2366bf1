"""Tests of MODEXP with an empty base on each executor, where 0 ** 0 must be 1."""

import pytest

from chandlery.node.execution.executor import Call
from chandlery.node.execution.select import choose_executor, open_executor
from chandlery.node.primitives.types import Address
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import address_of

MODEXP = Address((5).to_bytes(20, "big"))


@pytest.fixture(scope="module", params=("native", "pyevm"))
def chain(request, tmp_path_factory):
    pytest.importorskip({"native": "chandlery_native", "pyevm": "eth"}[request.param])
    genesis = genesis_for()
    folder = tmp_path_factory.mktemp("chain")
    opened = LocalChain(
        open_executor(choose_executor(request.param), folder, genesis), genesis
    )
    yield opened
    opened.executor.close()


@pytest.mark.parametrize(
    ("base", "exponent", "modulus", "power"),
    [
        ("", "", "02", "01"),
        ("", "", "0002", "0001"),
        ("", "0000", "05", "01"),
        ("", "01", "05", "00"),
        ("", "", "01", "00"),
        ("", "", "0000", "0000"),
        ("", "", "", ""),
        ("03", "", "05", "01"),
        ("03", "02", "05", "04"),
        ("", "02", "", ""),
    ],
)
def test_modexp_returns_expected_result_for_edge_case_operands(
    chain, base, exponent, modulus, power
):
    operands = [bytes.fromhex(text) for text in (base, exponent, modulus)]
    lengths = b"".join(len(operand).to_bytes(32, "big") for operand in operands)
    call = Call(address_of("alice"), MODEXP, data=lengths + b"".join(operands))
    result = chain.view().call(call, chain.env(), {})
    assert (result.error, result.output.hex()) == ("", power)


def test_modexp_pads_missing_operand_bytes_with_zeros(chain):
    lengths = b"".join(length.to_bytes(32, "big") for length in (0, 3, 2))
    call = Call(address_of("alice"), MODEXP, data=lengths + bytes(3) + b"\x01")
    assert chain.view().call(call, chain.env(), {}).output == bytes((0, 1))
