"""Tests of the methods that report who signed a block."""

from chandlery.contract_testing.devchain.chain import VALIDATOR_KEY
from tests.contract_testing.devchain.asking import dev_chain


async def test_get_commit_certificate_lists_the_signers() -> None:
    async with dev_chain() as ask:
        await ask("evm_mine")
        own = "0x" + VALIDATOR_KEY.address.hex()
        certificate = await ask("qbft_getCommitCertificate", "0x1")
        assert certificate["signers"] == [own]
        assert len(certificate["seals"]) == 1
        await ask("anvil_setChainId", 5)
        certificate = await ask("qbft_getCommitCertificate", "0x1")
        assert certificate["signers"] == [own]
        assert await ask("qbft_getCommitCertificate", "0x0") is None
