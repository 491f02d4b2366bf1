"""The profile of the candle shop, which is the workload of a run that names no other.

The package `bench.shop` holds the code of its operations.
"""

from hashlib import shake_128

from chandlery.bench.workload.profile import (
    READ_OPERATION_KIND,
    WRITE_OPERATION_KIND,
    OperationProfile,
    WorkloadProfile,
)
from chandlery.bench.workload.wording import (
    LiveWording,
    OperationMetricName,
    WorkloadWording,
)

ADDRESS_CHANGE_OPERATION = "change_address"
PAGE_LOAD_OPERATION = "load_page"
SHOP_WORKLOAD = WorkloadProfile(
    name="candle shop",
    operations=(
        OperationProfile("browse", READ_OPERATION_KIND),
        OperationProfile("place_order", WRITE_OPERATION_KIND),
        OperationProfile("track", READ_OPERATION_KIND, needs="place_order"),
        OperationProfile("read_profile", READ_OPERATION_KIND),
        OperationProfile(ADDRESS_CHANGE_OPERATION, WRITE_OPERATION_KIND),
        OperationProfile(PAGE_LOAD_OPERATION, READ_OPERATION_KIND),
    ),
    counted=("place_order",),
    audited=("place_order",),
    main_read="browse",
    noun="order",
    plural="orders",
    compares_values=True,
)
SHOP_OPERATION_NAMES = SHOP_WORKLOAD.operation_names
SHOP_WORDING = WorkloadWording(
    singular_noun=SHOP_WORKLOAD.noun,
    plural_noun=SHOP_WORKLOAD.plural,
    client_noun="buyer",
    latency_label_prefix="Order",
    not_audited_text="not read back",
    title=SHOP_WORKLOAD.name,
    affected_noun="buyer",
    affected_plural="buyers",
    session_plural="visits",
    session_label="a buyer's whole session",
    live=LiveWording(
        heading="The same candles, sold on servers and on a chain",
        completed_singular="candle sold",
        completed_plural="candles sold",
        diagram_plural="bought",
        ongoing_stall="Nobody can buy",
        past_stall="Nobody could buy",
    ),
    operation_labels={name: name.replace("_", " ") for name in SHOP_OPERATION_NAMES},
    operation_metrics=(
        OperationMetricName(
            "browse", "browse_latency_ms_p50", "Catalogue read latency p50"
        ),
    ),
)

# Size of an encrypted delivery address: an ephemeral P-256 point, a nonce, an
# authentication tag and a short address.
ENCRYPTED_ADDRESS_BYTES = 125


def fake_encrypted_address(session: int, version: int) -> bytes:
    """Return pseudorandom bytes that stand in for an encrypted delivery address. Every
    target gets the same bytes. A different `version` gives a different address.
    """
    seed = f"address/{session}/{version}".encode()
    return b"\x01\x04" + shake_128(seed).digest(ENCRYPTED_ADDRESS_BYTES)[2:]


def address_written_by_step(session: int, step_index: int) -> bytes:
    """Return the delivery address that a step stores, which no other step does."""
    return fake_encrypted_address(session, step_index + 1)
