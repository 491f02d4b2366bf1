"""The designs and delivery addresses that the shop's customers use on any backend."""

from collections.abc import Awaitable, Sequence
from dataclasses import asdict, dataclass, replace

from chandlery.bench.clients.interface import SetupResult
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import AuditSnapshot, StoredAddress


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


async def add_addresses_to_audit(
    audit: AuditSnapshot, addresses: Awaitable[tuple[StoredAddress, ...]]
) -> AuditSnapshot:
    """Return an audit with the addresses, or with the reason why they cannot be read.
    A failed read proves no loss, and leaves the audit of the orders valid.
    """
    try:
        return replace(audit, addresses=await addresses)
    except (BenchError, OSError) as error:
        return replace(audit, address_error=f"cannot read the addresses: {error}")
