"""The designs and delivery addresses that the shop's customers use on any backend."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from hashlib import shake_128

from chandlery.bench.clients.interface import SetupResult
from chandlery.bench.errors import BenchError

# Size of an encrypted delivery address: an ephemeral P-256 point, a nonce, an
# authentication tag and a short address.
ENCRYPTED_ADDRESS_BYTES = 125


def fake_encrypted_address(session: int, version: int) -> bytes:
    """Return pseudorandom bytes that stand in for an encrypted delivery address. Every
    target gets the same bytes. A different `version` gives a different address.
    """
    return shake_128(f"address/{session}/{version}".encode()).digest(
        ENCRYPTED_ADDRESS_BYTES
    )


@dataclass(frozen=True, slots=True)
class CandleDesign:
    """A candle design on sale: its shape, size and scent, and its unit price."""

    shape: int
    size: int
    scent: int
    price: int


def make_setup_result(designs: Sequence[CandleDesign]) -> SetupResult:
    """Return the result of the shop's setup: the designs that sessions choose from."""
    return SetupResult(tuple(asdict(design) for design in designs))


def check_same_catalogue(designs: Sequence[CandleDesign], setup: SetupResult) -> None:
    """Raise BenchError if a generator sees another catalogue than the setup did."""
    if len(designs) != setup.catalogue_size:
        raise BenchError(
            f"the catalogue has {len(designs)} designs here and {setup.catalogue_size} "
            "there: is this the same target?"
        )
