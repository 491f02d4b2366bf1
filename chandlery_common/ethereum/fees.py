"""The limit on the fees that a command signs.

A node names the gas price, and its operator may receive the fee. So no command signs a
fee above the cap, which is one ether by default, like geth's `--rpc.txfeecap`.
"""

import os
import re
from collections.abc import Callable
from decimal import Decimal

from chandlery.common.commands import CommandError, ExitCode

FEE_CAP_ENV_VAR = "CHANDLERY_FEE_CAP"
WEI_PER_ETHER = 10**18


def fee_cap_wei() -> int:
    """Return the highest fee that may be signed. Raises CommandError."""
    text = os.environ.get(FEE_CAP_ENV_VAR)
    if not text:
        return WEI_PER_ETHER
    if not re.fullmatch(r"[0-9]{1,30}(\.[0-9]{1,18})?", text):
        raise CommandError(f"{FEE_CAP_ENV_VAR} must be an amount of ether, such as 2.5")
    return int(Decimal(text) * WEI_PER_ETHER)


def validate_fee(
    gas: int,
    price_wei: int,
    error: Callable[[str, ExitCode], Exception] = CommandError,
) -> None:
    """Raise `error` if `gas` at this price per gas costs more than the cap."""
    if (fee := gas * price_wei) > (cap := fee_cap_wei()):
        raise error(
            f"the node asks for a fee of up to {Decimal(fee) / WEI_PER_ETHER:,.6g} "
            f"ether, above the cap of {Decimal(cap) / WEI_PER_ETHER:g}, so it was not "
            f"signed. Use another node, or set {FEE_CAP_ENV_VAR} to the ether that you "
            "accept",
            ExitCode.UNSAFE_OPERATION_REFUSED,
        )
