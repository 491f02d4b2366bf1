"""Creates the shop's client for a running target."""

from pathlib import Path

from chandlery.bench.clients.interface import TargetAdapter
from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import FOLLOWER, TargetDescriptor
from chandlery.bench.shop.central import CentralAdapter
from chandlery.bench.shop.synthetic import SyntheticAdapter
from chandlery.common.documents import read_json


def shop_adapter(
    descriptor: TargetDescriptor, folder: Path, client: str, asks_first: bool
) -> TargetAdapter:
    """Return the shop's adapter for the kind of target that the descriptor names."""
    if descriptor.rung == "synthetic":
        return SyntheticAdapter(descriptor, client)
    if descriptor.world == "central":
        return CentralAdapter(descriptor, folder, client, asks_first)
    # These imports are deferred because the signing libraries load slowly.
    from chandlery.bench.clients.chain import read_gateway_file
    from chandlery.bench.clients.funds import account_seed
    from chandlery.bench.clients.transactions import read_funders
    from chandlery.bench.shop.chain import ChainAdapter
    from chandlery.bench.shop.contract import ShopContract

    return ChainAdapter(
        [endpoint.url for endpoint in descriptor.endpoints],
        [endpoint.component for endpoint in descriptor.endpoints],
        ShopContract(shop_address(folder)),
        # Skip the first account, which belongs to the shop owner. Funding customers
        # from that account could cause nonce conflicts with the owner's transactions.
        read_funders(folder / "accounts.json")[1:],
        client,
        read_gateway_file(folder),
        asks_first,
        descriptor.limits,
        [c.name for c in descriptor.components if c.role == FOLLOWER],
        account_seed(folder),
    )


def shop_address(folder: Path) -> str:
    """Read the shop's address from the output of `chandlery shop deploy --json`."""
    path = folder / "shop.json"
    try:
        return str(read_json(path)["address"])
    except (ValueError, LookupError, TypeError) as error:
        raise BenchError(f"{path}: {error}; deploy the shop first") from None
