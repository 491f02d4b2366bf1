"""The funded accounts of a dev chain, as eth_account objects.

Importing eth_account takes longer than a test, and most tests need only an address. So
an account becomes a LocalAccount when it is first used as one.
"""

import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Any, cast

from chandlery.contract_testing.testing.abi import HasAddress, to_address
from chandlery.contract_testing.testing.lazy_imports import import_eth_account
from chandlery.node.primitives.secp256k1 import PrivateKey

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount

MAX_CACHED_ACCOUNTS = 1_000


class _AccountBeforeSigning(HasAddress):
    """An account that turns into a `signers.DevAccount` when more is asked of it."""

    def __init__(self, secret: bytes) -> None:
        self._private_key = secret
        self.address = to_address(PrivateKey(secret).address)

    def __repr__(self) -> str:
        return f"<Account {self.address}>"

    def __str__(self) -> str:
        return str(self.address)

    def __bytes__(self) -> bytes:
        return self._private_key

    def __reduce__(self) -> tuple[Any, ...]:
        return account_from_key, (self._private_key,)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        _become_signer(self)
        return getattr(self, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The class that `isinstance` and `singledispatch` see. Nobody can ask for a
        LocalAccount before eth_account has been imported.
        """
        if hasattr(sys.modules.get("eth_account"), "Account"):
            _become_signer(self)
        return type(self)


def _become_signer(account: _AccountBeforeSigning) -> None:
    import_eth_account()
    from chandlery.contract_testing.testing.signers import DevAccount

    vars(account).update(vars(DevAccount(bytes(account))))
    vars(object)["__class__"].__set__(account, DevAccount)


@lru_cache(MAX_CACHED_ACCOUNTS)
def account_from_key(secret: bytes) -> "LocalAccount":
    """Return the account of a 32-byte private key."""
    return cast("LocalAccount", _AccountBeforeSigning(secret))
