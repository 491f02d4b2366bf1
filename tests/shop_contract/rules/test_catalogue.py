"""Tests of the default catalogue of both backends, and of invalid
catalogue documents.
"""

import json
from importlib.resources import files
from typing import Any

import pytest

from chandlery.shop_contract.rules import (
    Design,
    Quote,
    Rejection,
    RejectionReason,
    default_catalogue,
    quote,
)
from chandlery.shop_contract.rules.catalogue import Sku, parse_catalogue
from chandlery.shop_contract.rules.reasons import MAX_PRICE, MAX_QUANTITY, MAX_STOCK


def document() -> dict[str, Any]:
    text = (files("chandlery.shop_contract.rules") / "catalogue.json").read_text()
    found: dict[str, Any] = json.loads(text)
    return found


def test_every_product_variant_in_the_default_catalogue_is_for_sale() -> None:
    catalogue = default_catalogue()
    sizes = [len(catalogue.shapes), len(catalogue.sizes), len(catalogue.scents)]
    assert sizes == [5, 3, 6]
    assert len(catalogue.skus) == 90
    for design in catalogue.skus:
        assert isinstance(quote(catalogue.sku(design), 1), Quote)


def test_candle_price_is_base_price_plus_scent_surcharge() -> None:
    catalogue = default_catalogue()
    shape, size = catalogue.shapes.index("jar"), catalogue.sizes.index("large")
    scent = catalogue.scents.index("honey")
    sku = catalogue.sku(Design(shape, size, scent))
    assert sku is not None
    assert sku.price == 12_000_000_000_000_000 + 600_000_000_000_000


def test_out_of_range_shape_size_or_scent_is_rejected_as_unknown_option() -> None:
    catalogue = default_catalogue()
    for design in (Design(5, 0, 0), Design(0, 3, 0), Design(0, 0, 6), Design(-1, 0, 0)):
        assert catalogue.sku(design) is None
    assert quote(None, 1) == Rejection(RejectionReason.UNKNOWN_OPTION)


def test_maximum_order_total_fits_in_128_bits() -> None:
    assert MAX_PRICE * MAX_QUANTITY < 2**128 < 10**39
    sku = Sku(Design(0, 0, 0), MAX_PRICE, MAX_STOCK)
    assert quote(sku, MAX_QUANTITY) == Quote(MAX_PRICE, MAX_PRICE * MAX_QUANTITY)


def test_negative_quantity_is_rejected_as_zero_quantity() -> None:
    sku = Sku(Design(0, 0, 0), 5, 10)
    assert quote(sku, -1) == Rejection(RejectionReason.ZERO_QUANTITY)


def test_invalid_catalogue_error_names_the_problem() -> None:
    without_sizes = document()
    del without_sizes["sizes"]
    with pytest.raises(ValueError, match="sizes"):
        parse_catalogue(without_sizes)
    without_price = document()
    del without_price["base_prices"]["jar"]["large"]
    with pytest.raises(ValueError, match="large"):
        parse_catalogue(without_price)
    too_dear = document()
    too_dear["base_prices"]["jar"]["large"] = str(2**96)
    with pytest.raises(ValueError, match="out of bounds"):
        parse_catalogue(too_dear)
    free = document()
    free["base_prices"]["tealight"]["small"] = "0"
    with pytest.raises(ValueError, match="out of bounds"):
        parse_catalogue(free)


def put(path: str, value: object) -> dict[str, Any]:
    """Return the default document with the value at `path` replaced."""
    made = document()
    *outer, last = path.split("/")
    table = made
    for name in outer:
        table = table[name]
    table[last] = value
    return made


@pytest.mark.parametrize("price", ["5000", " 5000 ", 5000, 5e3])
def test_catalogue_price_is_parsed_exactly_in_every_notation(price: object) -> None:
    catalogue = parse_catalogue(put("base_prices/pillar/small", price))
    assert catalogue.skus[Design(0, 0, 0)].price == 5000


@pytest.mark.parametrize(
    ("path", "value", "told"),
    [
        ("base_prices/pillar/small", 4.99, "pillar.small: a whole number .* not 4.99$"),
        ("base_prices/pillar/small", "4.99", "not '4.99'"),
        ("base_prices/pillar/small", 4e16, 'did you mean "40000000000000000"'),
        ("base_prices/pillar/small", "4_000", 'did you mean "4000"'),
        ("base_prices/pillar/small", "4,000", 'did you mean "4000"'),
        ("base_prices/pillar/small", "\uff14\uff10\uff10\uff10", 'did you mean "4000"'),
        ("base_prices/pillar/small", True, "not true"),
        ("base_prices/pillar/small", float("nan"), "not NaN"),
        ("base_prices/pillar/small", ["4000"], "not the given value"),
        ("base_prices/pillar/small", -4000, "not be negative"),
        ("base_prices/pillar/smal", "4000", "no size 'smal'"),
        ("scent_surcharges/honey", 0.5, "scent_surcharges.honey: .* not 0.5"),
        ("scent_surcharges/Honey", "5", "'honey' appears twice"),
        ("scent_surcharges/ ", "5", "leading or trailing spaces"),
        ("stock_per_design", 9.5, "of candles is needed, not 9.5"),
        ("sizes", ["small", "medium", "large", "small"], "'small' appears twice"),
        ("sizes", "small", "a list of names"),
        ("sizes", [f"size {n}" for n in range(17)], "from 1 to 16 names"),
    ],
)
def test_invalid_catalogue_values_are_rejected(
    path: str, value: object, told: str
) -> None:
    with pytest.raises(ValueError, match=told):
        parse_catalogue(put(path, value))


def test_misspelt_catalogue_field_is_reported_and_extra_field_is_ignored() -> None:
    made = put("remarks", "for the winter")
    assert parse_catalogue(made) == default_catalogue()
    made["stock_per_desing"] = made.pop("stock_per_design")
    with pytest.raises(ValueError, match="is missing; is it 'stock_per_desing'"):
        parse_catalogue(made)
