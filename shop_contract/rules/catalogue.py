"""The catalogue: shapes, sizes and scents, with a price and a stock level per design.

A design is three indexes into the catalogue's lists of names. The lists are
append-only, so an index never changes its meaning. The catalogue version increases
whenever options or prices change, but not when stock changes. Every order records the
version that its price came from.
"""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from importlib.resources import files

from chandlery.common.documents import did_you_mean_hint
from chandlery.shop_contract.rules.reasons import (
    MAX_CHANGES_PER_CALL,
    MAX_DESIGN_OPTIONS_PER_KIND,
    MAX_NAME_BYTES,
    MAX_PRICE,
    MAX_STOCK,
    Rejection,
    RejectionReason,
)

CATALOGUE_FIELDS = ("sizes", "base_prices", "scent_surcharges", "stock_per_design")
DEFAULT_STOREFRONT_INFO = {
    "rate": {"currency": "EUR", "per_coin": 2500},
    "contact": "orders@candles.example",
    "delivery_days": 7,
    "demonstration": True,
}
"""Details that the demo storefront shows with the default catalogue: the price of one
ether in euros, a contact address, the usual delivery time, and a flag that says that no
candles are really shipped.
"""
MAX_EXACT_JSON_INTEGER = 2**53  # Floats represent integers exactly up to this value.


class OptionKind(StrEnum):
    SHAPE = "shape"
    SIZE = "size"
    SCENT = "scent"


@dataclass(frozen=True, slots=True, order=True)
class Design:
    """A candle design, as indexes into the catalogue's shapes, sizes and scents."""

    shape: int
    size: int
    scent: int


@dataclass(frozen=True, slots=True)
class Sku:
    """A design's price and stock. Price 0 means that it is not for sale."""

    design: Design
    price: int
    stock: int


@dataclass(frozen=True)
class Catalogue:
    """The shop's catalogue: the names of its shapes, sizes and scents, a version
    number, and the price and stock of each design.
    """

    shapes: tuple[str, ...] = ()
    sizes: tuple[str, ...] = ()
    scents: tuple[str, ...] = ()
    version: int = 0
    skus: Mapping[Design, Sku] = field(default_factory=dict)

    def option_names(self, kind: OptionKind) -> tuple[str, ...]:
        by_kind = {
            OptionKind.SHAPE: self.shapes,
            OptionKind.SIZE: self.sizes,
            OptionKind.SCENT: self.scents,
        }
        return by_kind[kind]

    def sku(self, design: Design) -> Sku | None:
        """Return a design's price and stock, or None if its shape, size or scent does
        not exist.

        Price and stock are 0 if they were never set.
        """
        exists = (
            0 <= design.shape < len(self.shapes)
            and 0 <= design.size < len(self.sizes)
            and 0 <= design.scent < len(self.scents)
        )
        return self.skus.get(design, Sku(design, 0, 0)) if exists else None


def add_option(
    catalogue: Catalogue, kind: OptionKind, name: str
) -> Catalogue | Rejection:
    """Add a shape, size or scent to the catalogue, and increment the catalogue
    version.
    """
    if not 1 <= len(name.encode()) <= MAX_NAME_BYTES:
        return Rejection(RejectionReason.INVALID_NAME)
    if len(catalogue.option_names(kind)) >= MAX_DESIGN_OPTIONS_PER_KIND:
        return Rejection(RejectionReason.TOO_MANY_OPTIONS)
    version = catalogue.version + 1
    match kind:
        case OptionKind.SHAPE:
            return replace(catalogue, shapes=(*catalogue.shapes, name), version=version)
        case OptionKind.SIZE:
            return replace(catalogue, sizes=(*catalogue.sizes, name), version=version)
        case OptionKind.SCENT:
            return replace(catalogue, scents=(*catalogue.scents, name), version=version)


def set_prices(
    catalogue: Catalogue, prices: Sequence[tuple[Design, int]]
) -> Catalogue | Rejection:
    """Set several prices atomically, and increment the catalogue version once.

    A price of 0 takes a design off sale.
    """
    reason = _batch_size_rejection(len(prices))
    if reason is not None:
        return Rejection(reason)
    skus = dict(catalogue.skus)
    for design, price in prices:
        sku = catalogue.sku(design)
        if sku is None:
            return Rejection(RejectionReason.UNKNOWN_OPTION)
        if not 0 <= price <= MAX_PRICE:
            return Rejection(RejectionReason.PRICE_TOO_LARGE)
        skus[design] = replace(skus.get(design, sku), price=price)
    return replace(catalogue, skus=skus, version=catalogue.version + 1)


def adjust_stock(
    catalogue: Catalogue, changes: Sequence[tuple[Design, int]]
) -> Catalogue | Rejection:
    """Add to or subtract from the stock of several designs atomically.

    The changes are relative, so that they do not overwrite the effect of concurrent
    orders.
    """
    reason = _batch_size_rejection(len(changes))
    if reason is not None:
        return Rejection(reason)
    skus = dict(catalogue.skus)
    for design, change in changes:
        design_sku = catalogue.sku(design)
        if design_sku is None:
            return Rejection(RejectionReason.UNKNOWN_OPTION)
        sku = skus.get(design, design_sku)
        new_stock = adjusted_stock(sku.stock, change)
        if isinstance(new_stock, Rejection):
            return new_stock
        skus[design] = replace(sku, stock=new_stock)
    return replace(catalogue, skus=skus)


def adjusted_stock(stock: int, change: int) -> int | Rejection:
    """Return `stock + change`, or a Rejection if it is outside 0 to `MAX_STOCK`."""
    if stock + change < 0:
        return Rejection(RejectionReason.OUT_OF_STOCK)
    if stock + change > MAX_STOCK:
        return Rejection(RejectionReason.STOCK_TOO_LARGE)
    return stock + change


def _batch_size_rejection(size: int) -> RejectionReason | None:
    if size == 0:
        return RejectionReason.EMPTY_BATCH
    return RejectionReason.BATCH_TOO_LARGE if size > MAX_CHANGES_PER_CALL else None


def parse_catalogue(document: object) -> Catalogue:
    """Parse a document in the format of catalogue.json in this directory.

    A design's price in wei is the base price of its shape and size plus the surcharge
    of its scent. Raises ValueError with the location of the invalid field.
    """
    table = _require_nonempty_json_object(document, "the catalogue")
    # Only missing fields are errors. Extra fields are allowed, as comments.
    for name in CATALOGUE_FIELDS:
        if name not in table:
            suggestion = did_you_mean_hint(name, table.keys() - {*CATALOGUE_FIELDS})
            hint = (
                f"; is it {suggestion.split()[-1]}"
                if suggestion.startswith("did")
                else ""
            )
            raise ValueError(f"the catalogue: '{name}' is missing{hint}")
    sizes = _parse_option_names(table["sizes"], "sizes")
    base_prices = _require_nonempty_json_object(table["base_prices"], "base_prices")
    by_scent = _require_nonempty_json_object(
        table["scent_surcharges"], "scent_surcharges"
    )
    surcharges = {
        scent: _parse_integer(value, f"scent_surcharges.{scent}")
        for scent, value in by_scent.items()
    }
    stock = _parse_integer(table["stock_per_design"], "stock_per_design", "of candles")
    skus: dict[Design, Sku] = {}
    for shape, (shape_name, by_size) in enumerate(base_prices.items()):
        key_path = f"base_prices.{shape_name}"
        prices = _require_nonempty_json_object(by_size, key_path)
        _require_exact_candle_sizes(prices, sizes, key_path)
        for size, name in enumerate(sizes):
            price = _parse_integer(prices[name], f"{key_path}.{name}")
            if price < 0:
                raise ValueError(f"{key_path}.{name}: a price must not be negative")
            for scent, surcharge in enumerate(surcharges.values()):
                sku = Sku(Design(shape, size, scent), price + surcharge, stock)
                if not (0 < sku.price <= MAX_PRICE and 0 <= stock <= MAX_STOCK):
                    raise ValueError(f"price or stock out of bounds: {sku}")
                skus[sku.design] = sku
    shapes = _parse_option_names([*base_prices], "base_prices")
    scents = _parse_option_names([*surcharges], "scents")
    return Catalogue(shapes, sizes, scents, 1, skus)


def _require_nonempty_json_object(value: object, key_path: str) -> Mapping[str, object]:
    if not isinstance(value, dict) or not value:
        raise ValueError(f"{key_path}: a non-empty JSON object is needed")
    return value


def _parse_option_names(names: object, key_path: str) -> tuple[str, ...]:
    """Validate a list of shape, size or scent names. The names must be unique, ignoring
    case and whitespace.
    """
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise ValueError(f"{key_path}: a list of names is needed")
    if not 1 <= len(names) <= MAX_DESIGN_OPTIONS_PER_KIND:
        raise ValueError(
            f"{key_path}: from 1 to {MAX_DESIGN_OPTIONS_PER_KIND} names, not "
            f"{len(names)}"
        )
    normalized = [" ".join(name.split()).casefold() for name in names]
    for name, folded in zip(names, normalized, strict=True):
        if name != name.strip() or not 1 <= len(name.encode()) <= MAX_NAME_BYTES:
            raise ValueError(
                f"{key_path}: a name must have 1 to {MAX_NAME_BYTES} bytes, without "
                "leading or trailing spaces"
            )
        if normalized.count(folded) > 1:
            raise ValueError(f"{key_path}: the name '{name}' appears twice")
    return tuple(names)


def _require_exact_candle_sizes(
    given_sizes: Collection[str], known_sizes: Sequence[str], key_path: str
) -> None:
    """Raise ValueError unless `given_sizes` contains exactly the candle sizes in
    `known_sizes`. The error suggests a correction for a misspelt size.
    """
    missing = [name for name in known_sizes if name not in given_sizes]
    for name in given_sizes:
        if name not in known_sizes:
            suggestion = did_you_mean_hint(name, missing or known_sizes)
            raise ValueError(
                f"{key_path}: there is no size '{name[:40]}'; {suggestion}"
            )
    if missing:
        raise ValueError(f"{key_path}: the size '{missing[0]}' is missing")


def _parse_integer(
    value: object, key_path: str, unit: str = "of wei (1 ether is 10^18)"
) -> int:
    """Parse an integer. Strings are accepted because some JSON tools round large
    numbers.
    """
    if isinstance(value, str) and re.fullmatch(r"\s*-?[0-9]{1,40}\s*", value):
        return int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if (
        isinstance(value, float)
        and value.is_integer()
        and abs(value) <= MAX_EXACT_JSON_INTEGER
    ):
        return int(value)  # Some tools write integers as 4e15 or 1000000.0.
    value_text = "the given value"
    suggestion = ""
    if isinstance(value, bool | float):
        value_text = json.dumps(value)
        suggestion = f"{value:.0f}" if isinstance(value, float) else ""
    elif isinstance(value, str) and len(value) <= 40:
        value_text = f"'{value}'"
        suggestion = re.sub(r"[_,\s]", "", value)
    can_suggest = suggestion.isdecimal() and (
        isinstance(value, str) or float(suggestion) == value
    )
    hint = f'; did you mean "{int(suggestion)}"?' if can_suggest else ""
    raise ValueError(
        f"{key_path}: a whole number {unit} is needed, not {value_text}{hint}"
    )


def default_catalogue() -> Catalogue:
    """Return the initial catalogue of both backends: 5 shapes, 3 sizes and 6 scents."""
    text = (files("chandlery.shop_contract.rules") / "catalogue.json").read_text()
    return parse_catalogue(json.loads(text))
