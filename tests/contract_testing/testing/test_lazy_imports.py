"""Tests of contract_testing.testing.lazy_imports, each in a new interpreter."""

import gc
import subprocess
import sys
import textwrap

import pytest

from chandlery.contract_testing.testing.lazy_imports import gc_paused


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
