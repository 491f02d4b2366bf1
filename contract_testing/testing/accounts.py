"""The funded accounts of a dev chain, as eth_account objects.

Importing eth_account is slow, so this module is loaded on first use.
"""

from functools import lru_cache

from eth_account import Account
from eth_account.signers.local import LocalAccount
from eth_keys.datatypes import PrivateKey

from chandlery.contract_testing.testing.abi import HasAddress, to_address

MAX_CACHED_ACCOUNTS = 1_000


class DevAccount(HasAddress, LocalAccount):
    """An eth_account LocalAccount that compares equal to its address."""

    def __repr__(self) -> str:
        return f"<Account {self.address}>"

    def __str__(self) -> str:
        return str(self.address)


@lru_cache(MAX_CACHED_ACCOUNTS)
def account_from_key(secret: bytes) -> DevAccount:
    """Return the account of a 32-byte private key."""
    account = DevAccount(PrivateKey(secret), Account)  # type: ignore[arg-type]
    account._address = to_address(account.address)  # type: ignore[assignment]
    return account
