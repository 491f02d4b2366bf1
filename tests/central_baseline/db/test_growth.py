"""Tests that no request gets more expensive as other customers' data grows."""

import pytest

from tests.central_baseline.client import UpRung
from tools.route_buffers import WHOLE_SHOP_ROUTES, growing_routes, measure

pytestmark = pytest.mark.system


@pytest.mark.long
@pytest.mark.parametrize("orders", [3_000, 100_000])
async def test_no_route_reads_more_buffers_in_a_shop_ten_times_as_large(
    database_rung: UpRung, orders: int
) -> None:
    small = await measure(database_rung.folder, orders)
    large = await measure(database_rung.folder, 10 * orders)
    assert growing_routes(small, large) == []
    # The audits read everything, which shows that the count notices growth.
    assert all(large[route] > 5 * small[route] for route in WHOLE_SHOP_ROUTES)
