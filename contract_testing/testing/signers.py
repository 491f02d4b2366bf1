"""The class of a funded account that can sign. This module is slow to import."""

from eth_account import Account
from eth_account.signers.local import LocalAccount
from eth_keys.datatypes import PrivateKey

from chandlery.contract_testing.testing.abi import HasAddress, to_address


class DevAccount(HasAddress, LocalAccount):
    """An eth_account LocalAccount that compares equal to its address."""

    def __init__(self, secret: bytes) -> None:
        super().__init__(PrivateKey(secret), Account)  # type: ignore[arg-type]
        self._address = to_address(self.address)  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"<Account {self.address}>"

    def __str__(self) -> str:
        return str(self.address)
