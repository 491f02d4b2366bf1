"""The profile of the candle shop, which is the workload of a run that names no other.

The package `bench.shop` holds the code of its operations.
"""

from chandlery.bench.workload.profile import (
    READ,
    WRITE,
    OperationProfile,
    WorkloadProfile,
)

SHOP = WorkloadProfile(
    name="candle shop",
    operations=(
        OperationProfile("browse", READ),
        OperationProfile("place_order", WRITE),
        OperationProfile("track", READ, needs="place_order"),
        OperationProfile("read_profile", READ),
        OperationProfile("change_address", WRITE),
    ),
    counted=("place_order",),
    audited=("place_order",),
    main_read="browse",
    noun="order",
    plural="orders",
    compares_values=True,
)
OPERATIONS, WRITE_OPERATIONS = SHOP.operation_names, SHOP.write_operation_names
