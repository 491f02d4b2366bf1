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

from chandlery.common.documents import did_you_mean
from chandlery.shop_contract.rules.reasons import (
    MAX_CHANGES,
    MAX_NAME_BYTES,
    MAX_OPTIONS,
    MAX_PRICE,
    MAX_STOCK,
    Reason,
    Rejected,
)

FIELDS = ("sizes", "base_prices", "scent_surcharges", "stock_per_design")
PAGE_FACTS = {
    "rate": {"currency": "EUR", "per_coin": 2500},
    "contact": "orders@candles.example",
    "delivery_days": 7,
    "demonstration": True,
}
"""Details that the demo storefront shows with the default catalogue: the price of one
ether in euros, a contact address, the usual delivery time, and a flag that says that no
candles are really shipped.
"""
EXACT_MAX = 2**53  # Floats represent integers exactly up to this value.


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

    def names(self, kind: OptionKind) -> tuple[str, ...]:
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
        known = (
            0 <= design.shape < len(self.shapes)
            and 0 <= design.size < len(self.sizes)
            and 0 <= design.scent < len(self.scents)
        )
        return self.skus.get(design, Sku(design, 0, 0)) if known else None


def add_option(
    catalogue: Catalogue, kind: OptionKind, name: str
) -> Catalogue | Rejected:
    """Add a shape, size or scent to the catalogue, and increment the catalogue
    version.
    """
    if not 1 <= len(name.encode()) <= MAX_NAME_BYTES:
        return Rejected(Reason.INVALID_NAME)
    if len(catalogue.names(kind)) >= MAX_OPTIONS:
        return Rejected(Reason.TOO_MANY_OPTIONS)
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
) -> Catalogue | Rejected:
    """Set several prices atomically, and increment the catalogue version once.

    A price of 0 takes a design off sale.
    """
    refusal = _batch_refusal(len(prices))
    if refusal is not None:
        return Rejected(refusal)
    skus = dict(catalogue.skus)
    for design, price in prices:
        sku = catalogue.sku(design)
        if sku is None:
            return Rejected(Reason.UNKNOWN_OPTION)
        if not 0 <= price <= MAX_PRICE:
            return Rejected(Reason.PRICE_TOO_LARGE)
        skus[design] = replace(skus.get(design, sku), price=price)
    return replace(catalogue, skus=skus, version=catalogue.version + 1)


def adjust_stock(
    catalogue: Catalogue, changes: Sequence[tuple[Design, int]]
) -> Catalogue | Rejected:
    """Add to or subtract from the stock of several designs atomically.

    The changes are relative, so that they do not overwrite the effect of concurrent
    orders.
    """
    refusal = _batch_refusal(len(changes))
    if refusal is not None:
        return Rejected(refusal)
    skus = dict(catalogue.skus)
    for design, change in changes:
        known = catalogue.sku(design)
        if known is None:
            return Rejected(Reason.UNKNOWN_OPTION)
        sku = skus.get(design, known)
        adjusted = adjusted_stock(sku.stock, change)
        if isinstance(adjusted, Rejected):
            return adjusted
        skus[design] = replace(sku, stock=adjusted)
    return replace(catalogue, skus=skus)


def adjusted_stock(stock: int, change: int) -> int | Rejected:
    """Return `stock + change`, or Rejected if it is outside 0 to `MAX_STOCK`."""
    if stock + change < 0:
        return Rejected(Reason.OUT_OF_STOCK)
    if stock + change > MAX_STOCK:
        return Rejected(Reason.STOCK_TOO_LARGE)
    return stock + change


def _batch_refusal(size: int) -> Reason | None:
    if size == 0:
        return Reason.EMPTY_BATCH
    return Reason.BATCH_TOO_LARGE if size > MAX_CHANGES else None


def parse_catalogue(document: object) -> Catalogue:
    """Parse a document in the format of catalogue.json in this directory.

    A design's price in wei is the base price of its shape and size plus the surcharge
    of its scent. Raises ValueError with the location of the invalid field.
    """
    table = _table(document, "the catalogue")
    # Only missing fields are errors. Extra fields are allowed, as comments.
    for name in FIELDS:
        if name not in table:
            near = did_you_mean(name, table.keys() - {*FIELDS})
            instead = f"; is it {near.split()[-1]}" if near.startswith("did") else ""
            raise ValueError(f"the catalogue: '{name}' is missing{instead}")
    sizes = _names(table["sizes"], "sizes")
    base = _table(table["base_prices"], "base_prices")
    by_scent = _table(table["scent_surcharges"], "scent_surcharges")
    surcharges = {
        scent: _whole(value, f"scent_surcharges.{scent}")
        for scent, value in by_scent.items()
    }
    stock = _whole(table["stock_per_design"], "stock_per_design", "of candles")
    skus: dict[Design, Sku] = {}
    for shape, (shape_name, by_size) in enumerate(base.items()):
        place = f"base_prices.{shape_name}"
        prices = _table(by_size, place)
        _check_sizes(prices, sizes, place)
        for size, name in enumerate(sizes):
            price = _whole(prices[name], f"{place}.{name}")
            if price < 0:
                raise ValueError(f"{place}.{name}: a price must not be negative")
            for scent, surcharge in enumerate(surcharges.values()):
                sku = Sku(Design(shape, size, scent), price + surcharge, stock)
                if not (0 < sku.price <= MAX_PRICE and 0 <= stock <= MAX_STOCK):
                    raise ValueError(f"price or stock out of bounds: {sku}")
                skus[sku.design] = sku
    shapes, scents = _names([*base], "base_prices"), _names([*surcharges], "scents")
    return Catalogue(shapes, sizes, scents, 1, skus)


def _table(value: object, place: str) -> Mapping[str, object]:
    if not isinstance(value, dict) or not value:
        raise ValueError(f"{place}: a non-empty JSON object is needed")
    return value


def _names(names: object, place: str) -> tuple[str, ...]:
    """Validate a list of shape, size or scent names. The names must be unique, ignoring
    case and whitespace.
    """
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise ValueError(f"{place}: a list of names is needed")
    if not 1 <= len(names) <= MAX_OPTIONS:
        raise ValueError(f"{place}: from 1 to {MAX_OPTIONS} names, not {len(names)}")
    alike = [" ".join(name.split()).casefold() for name in names]
    for name, folded in zip(names, alike, strict=True):
        if name != name.strip() or not 1 <= len(name.encode()) <= MAX_NAME_BYTES:
            raise ValueError(
                f"{place}: a name must have 1 to {MAX_NAME_BYTES} bytes, without "
                "leading or trailing spaces"
            )
        if alike.count(folded) > 1:
            raise ValueError(f"{place}: the name '{name}' appears twice")
    return tuple(names)


def _check_sizes(found: Collection[str], known: Sequence[str], place: str) -> None:
    """Raise ValueError unless `found` contains exactly the candle sizes in `known`. The
    error suggests a correction for a misspelt size.
    """
    missing = [name for name in known if name not in found]
    for name in found:
        if name not in known:
            near = did_you_mean(name, missing or known)
            raise ValueError(f"{place}: there is no size '{name[:40]}'; {near}")
    if missing:
        raise ValueError(f"{place}: the size '{missing[0]}' is missing")


def _whole(value: object, place: str, of: str = "of wei (1 ether is 10^18)") -> int:
    """Parse an integer. Strings are accepted because some JSON tools round large
    numbers.
    """
    if isinstance(value, str) and re.fullmatch(r"\s*-?[0-9]{1,40}\s*", value):
        return int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, float) and value.is_integer() and abs(value) <= EXACT_MAX:
        return int(value)  # Some tools write integers as 4e15 or 1000000.0.
    told, near = "the given value", ""
    if isinstance(value, bool | float):
        told = json.dumps(value)
        near = f"{value:.0f}" if isinstance(value, float) else ""
    elif isinstance(value, str) and len(value) <= 40:
        told, near = f"'{value}'", re.sub(r"[_,\s]", "", value)
    is_near = near.isdecimal() and (isinstance(value, str) or float(near) == value)
    hint = f'; did you mean "{int(near)}"?' if is_near else ""
    raise ValueError(f"{place}: a whole number {of} is needed, not {told}{hint}")


def default_catalogue() -> Catalogue:
    """Return the initial catalogue of both backends: 5 shapes, 3 sizes and 6 scents."""
    text = (files("chandlery.shop_contract.rules") / "catalogue.json").read_text()
    return parse_catalogue(json.loads(text))
