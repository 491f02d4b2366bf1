"""The profile of the candle shop, which is the workload of a run that names no other.

The package `bench.shop` holds the code of its operations.
"""

from chandlery.bench.workload.profile import (
    READ_OPERATION_KIND,
    WRITE_OPERATION_KIND,
    OperationProfile,
    WorkloadProfile,
)

SHOP_WORKLOAD = WorkloadProfile(
    name="candle shop",
    operations=(
        OperationProfile("browse", READ_OPERATION_KIND),
        OperationProfile("place_order", WRITE_OPERATION_KIND),
        OperationProfile("track", READ_OPERATION_KIND, needs="place_order"),
        OperationProfile("read_profile", READ_OPERATION_KIND),
        OperationProfile("change_address", WRITE_OPERATION_KIND),
    ),
    counted=("place_order",),
    audited=("place_order",),
    main_read="browse",
    noun="order",
    plural="orders",
    compares_values=True,
)
SHOP_OPERATION_NAMES, SHOP_WRITE_OPERATION_NAMES = (
    SHOP_WORKLOAD.operation_names,
    SHOP_WORKLOAD.write_operation_names,
)
