"""Tests of contract_testing.testing.lazy_imports, each in a new interpreter."""

import gc
import subprocess
import sys
import textwrap

import pytest

from chandlery.contract_testing.testing.lazy_imports import gc_paused
from tests.contract_testing.testing.handmade import (
    ECHO,
    function,
    item,
    logging,
    write_artifact,
)


def run(program: str) -> None:
    """Run the program in a new interpreter and assert that it succeeds."""
    command = [sys.executable, "-c", textwrap.dedent(program)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


@pytest.mark.slow
def test_importing_web3_does_not_load_the_bls_cryptography_modules() -> None:
    run(
        """
        import sys
        from chandlery.contract_testing.testing.lazy_imports import import_web3
        import_web3()
        assert "web3" in sys.modules and "eth_keyfile" in sys.modules
        assert not [name for name in sys.modules if name.startswith("py_ecc.")
                    and ("bls" in name or "bls12_381" in name)]

        import eth_keyfile.keyfile as keyfile
        settings = {"version": 4, "kdf": "pbkdf2", "iterations": 2}
        made = keyfile.create_keyfile_json(b"\\1" * 32, b"password", **settings)
        from py_ecc.bls import G2ProofOfPossession
        from py_ecc.bls12_381 import curve_order
        key = int.from_bytes(b"\\1" * 32, "big")
        assert made["pubkey"] == G2ProofOfPossession.SkToPk(key).hex()
        assert keyfile.MAX_V4_PRIVATE_KEY == curve_order - 1
        """
    )


@pytest.mark.slow
def test_importing_py_ecc_bls_replaces_the_lazy_placeholder() -> None:
    run(
        """
        import sys
        from chandlery.contract_testing.testing import lazy_imports
        sys.modules["py_ecc.bls"] = lazy_imports._LazyModule("py_ecc.bls")
        from py_ecc.bls import G2Basic
        import py_ecc.bls
        assert py_ecc.bls.G2Basic is G2Basic

        # Also who did so before web3.py, which is given the same module.
        lazy_imports.import_eth_account()
        import eth_keyfile.keyfile
        assert eth_keyfile.keyfile.bls is py_ecc.bls.G2ProofOfPossession
        assert sys.modules["py_ecc.bls"] is py_ecc.bls
        """
    )


@pytest.mark.slow
def test_py_evm_loads_pairing_modules_on_first_use() -> None:
    run(
        """
        import sys
        from chandlery.contract_testing.testing import lazy_imports
        with lazy_imports.defer_ecc_pairing_imports():
            from eth.precompiles.ecpairing import ecpairing
            from eth.precompiles.bls12_381 import bls12_381_pairing
        assert not set(lazy_imports.ECC_PAIRING_MODULES) & set(sys.modules)
        from py_ecc import optimized_bls12_381 as bls, optimized_bn128 as bn
        assert bls12_381_pairing.pairing(bls.Z2, bls.G1) == bls.FQ12.one()
        assert bn.pairing(bn.Z2, bn.G1) == bn.FQ12.one()
        assert set(lazy_imports.ECC_PAIRING_MODULES) <= set(sys.modules)
        """
    )


def test_gc_paused_reenables_garbage_collection_after_the_outermost_exit() -> None:
    assert gc.isenabled()
    with gc_paused():
        assert not gc.isenabled()
        with gc_paused():
            pass
        assert not gc.isenabled()
    assert gc.isenabled()


def test_importing_in_process_chain_loads_no_heavy_dependencies() -> None:
    run(
        """
        import sys
        import chandlery.contract_testing.testing.chain
        heavy = {"aiohttp", "eth", "cryptography", "web3", "eth_account"}
        assert not heavy & set(sys.modules)
        """
    )


@pytest.mark.slow
def test_a_simple_test_imports_neither_eth_account_nor_eth_abi(tmp_path) -> None:
    abi = [
        function("go", "address to, bool on, string note", "address, bool, string"),
        item("event", "Seen", "address to, bool on, string note"),
    ]
    write_artifact(tmp_path, "Box", abi, logging("Seen(address,bool,string)") + ECHO)
    run(
        f"""
        import sys, chandlery
        with chandlery.DevChain({str(tmp_path)!r}) as chain:
            box, friend = chain.deploy("Box"), chain.accounts[1]
            assert box.go(friend, True, "hi", sender=friend) == (friend, True, "hi")
            assert box.events.Seen[0].to == friend and chain.balance(friend)
            if chain.executor == "native":
                assert not {{"eth_account", "eth_abi", "pydantic"}} & set(sys.modules)
        """
    )


@pytest.mark.slow
def test_an_account_taken_before_eth_account_is_imported_is_a_local_account() -> None:
    run(
        """
        import copy, pickle, chandlery
        with chandlery.DevChain() as chain:
            accounts = chain.accounts
        ranks = {account: rank for rank, account in enumerate(accounts)}
        assert pickle.loads(pickle.dumps(accounts[3])) == copy.deepcopy(accounts[3])
        assert accounts[0].key == bytes(accounts[0])

        from eth_account import Account
        from eth_account.signers.local import LocalAccount
        from web3.middleware.signing import to_account
        assert isinstance(accounts[1], LocalAccount)
        assert to_account(accounts[2]) is accounts[2]
        assert [ranks[account] for account in accounts] == [*range(10)]
        for account in accounts:
            assert Account.from_key(account.key).address == account.address == account
        """
    )


def test_the_overview_of_commands_loads_none_of_them() -> None:
    run(
        """
        import sys
        from chandlery.node.cli.main import main
        before = set(sys.modules)
        assert main(["--help"]) == 0
        assert not [name for name in set(sys.modules) - before if "chandlery" in name]
        """
    )
