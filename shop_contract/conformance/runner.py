"""Loads the test vectors, runs them against a shop, and reports differences.

    differences = run_vector(vector, shop)  # for vector in load_vectors()

vectors/README.md describes the file format.
"""

import hashlib
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import Any

from chandlery.common.documents import did_you_mean_hint, parse_json
from chandlery.shop_contract.conformance.adapter import (
    OrderId,
    ShopAdapter,
    ShopCapability,
)
from chandlery.shop_contract.rules.catalogue import Design, OptionKind
from chandlery.shop_contract.rules.orders import OrderAction, OrderRequest, ShopRole
from chandlery.shop_contract.rules.reasons import Rejection

VECTOR_FILE_FORMAT_VERSION = 1
ORDER_FIELDS = "reference design quantity maximum_price delivery"
# Space-separated names of the fields that any step of a test vector may have.
# `STEP_FIELDS` lists the additional fields of each operation.
COMMON_STEP_FIELDS = "op by expect then amount_out"
STEP_FIELDS = {
    **dict.fromkeys((action.value for action in OrderAction), "order"),
    "place": f"{ORDER_FIELDS} payment",
    "place_batch": "orders payment",
    "place_unpaid": ORDER_FIELDS,
    "pay": "order amount",
    "redirect": "order delivery",
    "set_profile": "delivery",
    "withdraw": "",
    "add_option": "kind name",
    "set_prices": "prices",
    "adjust_stock": "changes",
    "set_paused": "paused",
    "set_role": "party holder enabled",
    "transfer_ownership": "to",
    "accept_ownership": "",
    "wait": "seconds",
}


@dataclass(frozen=True)
class ConformanceTestVector:
    """A test vector: a sequence of operations with their expected results, to run on a
    freshly set-up shop.
    """

    name: str
    required_capabilities: frozenset[ShopCapability]
    steps: Sequence[Mapping[str, Any]]

    def __str__(self) -> str:
        return self.name


def load_vectors() -> list[ConformanceTestVector]:
    """Load all vectors, ordered by file name. Raises ValueError for an invalid file."""
    vectors: list[ConformanceTestVector] = []
    folder = files("chandlery.shop_contract") / "vectors"
    for entry in sorted(folder.iterdir(), key=lambda entry: entry.name):
        if entry.name.endswith(".json"):
            document = parse_json(entry.read_bytes(), entry.name)
            vectors += parse_vectors(document, entry.name)
    return vectors


def parse_vectors(
    document: Mapping[str, Any], source: str
) -> list[ConformanceTestVector]:
    """Parse the test vectors in one JSON document. Each vector's name is prefixed with
    the file name `source`.

    Raises ValueError for an unknown field, so that a misspelt field is not silently
    ignored.
    """
    if document.get("form") != VECTOR_FILE_FORMAT_VERSION:
        raise ValueError(
            f"{source}: form {document.get('form')} is not {VECTOR_FILE_FORMAT_VERSION}"
        )
    for item in document["vectors"]:
        for number, step in enumerate(item["steps"], start=1):
            label = f"{source}: {item['name']}: step {number}"
            _require_known_name(step["op"], STEP_FIELDS, f"{label}: no operation")
            fields = f"{COMMON_STEP_FIELDS} {STEP_FIELDS[step['op']]}".split()
            for name in step:
                _require_known_name(name, fields, f"{label}: {step['op']} has no field")
            for name in (name for order in step.get("orders", ()) for name in order):
                _require_known_name(
                    name, ORDER_FIELDS.split(), f"{label}: an order has no field"
                )
    return [
        ConformanceTestVector(
            name=f"{source.removesuffix('.json')}: {item['name']}",
            required_capabilities=frozenset(
                ShopCapability(name) for name in item.get("needs", ())
            ),
            steps=item["steps"],
        )
        for item in document["vectors"]
    ]


def _require_known_name(
    name: str, known_keys: Collection[str], error_prefix: str
) -> None:
    if name not in known_keys:
        raise ValueError(
            f"{error_prefix} '{name}'; {did_you_mean_hint(name, known_keys)}"
        )


def parse_integer(value: object) -> int:
    """Parse an integer given as a JSON number or decimal string. Raises ValueError."""
    if isinstance(value, str) and re.fullmatch(r"-?[0-9]+", value):
        return int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    raise ValueError(f"numbers in a vector must be integers, not {value!r}")


def order_reference_from_name(name: str) -> bytes:
    """Convert an order's name in a test vector to the order's idempotency key.

    A name of the form "0x..." is decoded as hex. Any other name is hashed.
    """
    if name.startswith("0x"):
        return bytes.fromhex(name[2:])
    return hashlib.sha256(name.encode()).digest()


def parse_encrypted_address(text: str) -> bytes:
    """Convert a test vector's notation for an encrypted delivery address to bytes. ""
    gives no bytes, "0x..." is decoded as hex, and "bytes:N" gives N filler bytes.
    """
    if text.startswith("bytes:"):
        return b"\xee" * parse_integer(text.removeprefix("bytes:"))
    return bytes.fromhex(text.removeprefix("0x"))


def parse_design(text: str) -> Design:
    """Parse a design from "shape/size/scent"."""
    shape, size, scent = text.split("/")
    return Design(parse_integer(shape), parse_integer(size), parse_integer(scent))


def order_request_from_step(item: Mapping[str, Any]) -> OrderRequest:
    """Build an order request from a step, with valid defaults for missing fields."""
    return OrderRequest(
        design=parse_design(item.get("design", "0/0/0")),
        quantity=parse_integer(item.get("quantity", 1)),
        maximum_price=parse_integer(item.get("maximum_price", 2**256 - 1)),
        reference=order_reference_from_name(item["reference"]),
        delivery=parse_encrypted_address(item.get("delivery", "bytes:64")),
    )


VectorStep = Mapping[str, Any]

# These steps set up the shop before every test vector. They add two shapes, two sizes
# and two scents, and appoint the staff. Of the eight resulting designs, one costs 1000
# and has ten in stock, one costs more, one is out of stock, and five are not for sale.
OPENING: Sequence[VectorStep] = (
    {"op": "add_option", "by": "owner", "kind": "shape", "name": "pillar"},
    {"op": "add_option", "by": "owner", "kind": "shape", "name": "taper"},
    {"op": "add_option", "by": "owner", "kind": "size", "name": "small"},
    {"op": "add_option", "by": "owner", "kind": "size", "name": "large"},
    {"op": "add_option", "by": "owner", "kind": "scent", "name": "none"},
    {"op": "add_option", "by": "owner", "kind": "scent", "name": "vanilla"},
    {
        "op": "set_prices",
        "by": "owner",
        "prices": {"0/0/0": "1000", "0/1/1": "2500", "1/0/0": "700"},
    },
    {"op": "adjust_stock", "by": "owner", "changes": {"0/0/0": 10, "0/1/1": 5000}},
    {
        "op": "set_role",
        "by": "owner",
        "party": "moulder",
        "holder": "moulder",
        "enabled": True,
    },
    {
        "op": "set_role",
        "by": "owner",
        "party": "courier",
        "holder": "courier",
        "enabled": True,
    },
)


def run_vector(vector: ConformanceTestVector, shop: ShopAdapter) -> list[str]:
    """Set up an empty shop and run a test vector on it. Return a message for each
    result that differs from the expected one.

    The caller must skip a vector whose `required_capabilities` are not all in
    `shop.abilities`. Exceptions from the adapter propagate.
    """
    run = ConformanceVectorRunner(shop)
    run.run_steps(OPENING)
    for number, step in enumerate(vector.steps, start=1):
        run.run_step(step, f"step {number} ({step['op']})")
    return run.mismatches


def run_setup_steps(shop: ShopAdapter) -> None:
    """Run the setup steps in `OPENING` on an empty shop. Raises ValueError if a step is
    rejected.
    """
    run = ConformanceVectorRunner(shop)
    run.run_steps(OPENING)
    if run.mismatches:
        raise ValueError(f"the shop cannot be opened: {'; '.join(run.mismatches)}")


class ConformanceVectorRunner:
    """The state while one test vector runs: the shop, the ids of the orders placed so
    far, and the mismatches found so far.
    """

    def __init__(self, shop: ShopAdapter) -> None:
        self.shop = shop
        self.order_ids_by_reference: dict[bytes, OrderId] = {}
        self.mismatches: list[str] = []

    def run_steps(self, steps: Sequence[VectorStep]) -> None:
        for step in steps:
            self.run_step(step)

    def run_step(self, step: VectorStep, where: str = "opening") -> None:
        result = self.perform_operation(step)
        actual = f"rejected: {result.reason}" if isinstance(result, Rejection) else "ok"
        self._record_if_mismatch(where, actual, step.get("expect", "ok"))
        if "amount_out" in step:
            self._record_if_mismatch(
                f"{where}: amount", result, parse_integer(step["amount_out"])
            )
        for name, expected in step.get("then", {}).items():
            if isinstance(expected, Mapping):
                for key, value in expected.items():
                    actual_value = self.read_shop_value(name, key)
                    self._record_if_mismatch(
                        f"{where}: {name} of {key}", actual_value, value
                    )
            else:
                self._record_if_mismatch(
                    f"{where}: {name}", self.read_shop_value(name, ""), expected
                )

    def _record_if_mismatch(self, label: str, actual: object, expected: object) -> None:
        if str(actual) != str(expected):
            self.mismatches.append(f"{label}: expected {expected}, got {actual}")

    def perform_operation(self, step: VectorStep) -> object:
        """Perform one step's operation and return the shop's result."""
        shop = self.shop
        actor = step.get("by", "")
        match step["op"]:
            case "wait":
                shop.wait(parse_integer(step["seconds"]))
                return None
            case "place":
                request = order_request_from_step(step)
                result = shop.place(actor, request, parse_integer(step["payment"]))
                return self._record_order_ids([step], [result])
            case "place_unpaid":
                return self._record_order_ids(
                    [step], [shop.place_unpaid(actor, order_request_from_step(step))]
                )
            case "place_batch":
                orders = step["orders"]
                requests = [order_request_from_step(order) for order in orders]
                batch = shop.place_batch(
                    actor, requests, parse_integer(step["payment"])
                )
                if isinstance(batch, Rejection):
                    return batch
                return self._record_order_ids(orders, batch)
            case "pay":
                return shop.pay(
                    actor, self.order_id(step["order"]), parse_integer(step["amount"])
                )
            case "redirect":
                envelope = parse_encrypted_address(step["delivery"])
                return shop.redirect(actor, self.order_id(step["order"]), envelope)
            case "set_profile":
                return shop.set_profile(
                    actor, parse_encrypted_address(step["delivery"])
                )
            case "withdraw":
                return shop.withdraw(actor)
            case op if op in set(OrderAction):
                return shop.act(actor, OrderAction(op), self.order_id(step["order"]))
            case _:
                return self._perform_owner_operation(step)

    def _perform_owner_operation(self, step: VectorStep) -> object:
        shop = self.shop
        actor = step.get("by", "")
        operations: dict[str, Callable[[], object]] = {
            "add_option": lambda: shop.add_option(
                actor, OptionKind(step["kind"]), step["name"]
            ),
            "set_prices": lambda: shop.set_prices(
                actor, _parse_catalogue_changes(step["prices"])
            ),
            "adjust_stock": lambda: shop.adjust_stock(
                actor, _parse_catalogue_changes(step["changes"])
            ),
            "set_paused": lambda: shop.set_paused(actor, step["paused"]),
            "set_role": lambda: shop.set_role(
                actor, ShopRole(step["party"]), step["holder"], step["enabled"]
            ),
            "transfer_ownership": lambda: shop.transfer_ownership(actor, step["to"]),
            "accept_ownership": lambda: shop.accept_ownership(actor),
        }
        if step["op"] not in operations:
            raise ValueError(f"unknown operation {step['op']!r}")
        return operations[step["op"]]()

    def read_shop_value(self, name: str, key: str) -> object:
        """Read one value from the shop, so that it can be compared with a test step's
        expected value.

        `name` is the kind of value, such as "status" or "stock". `key` selects the
        order, design or account, and is empty for shop-wide values.
        """
        shop = self.shop
        readers: dict[str, Callable[[], object]] = {
            "status": lambda: shop.order(self.order_id(key)).status,
            "total": lambda: shop.order(self.order_id(key)).total,
            "quantity": lambda: shop.order(self.order_id(key)).quantity,
            "order_version": lambda: shop.order(self.order_id(key)).catalogue_version,
            "deadline_in": lambda: (
                shop.order(self.order_id(key)).deadline_s - shop.now_s()
            ),
            "deadline": lambda: shop.order(self.order_id(key)).deadline_s,
            "stock": lambda: getattr(shop.sku(parse_design(key)), "stock", None),
            "price": lambda: getattr(shop.sku(parse_design(key)), "price", None),
            "owed": lambda: shop.owed(key),
            "escrowed": shop.escrowed,
            "version": shop.catalogue_version,
        }
        return readers[name]()

    def order_id(self, name: str) -> OrderId:
        """Return the shop's id for the order that the test vector calls `name`."""
        if name == "unknown":
            return self.shop.unknown_order()
        return self.order_ids_by_reference[order_reference_from_name(name)]

    def _record_order_ids(
        self, steps: Sequence[VectorStep], results: Sequence[OrderId | Rejection]
    ) -> object:
        for step, result in zip(steps, results, strict=True):
            if isinstance(result, Rejection):
                return result
            self.order_ids_by_reference[
                order_reference_from_name(step["reference"])
            ] = result
        return None


def _parse_catalogue_changes(changes: Mapping[str, Any]) -> list[Any]:
    return [(parse_design(key), parse_integer(value)) for key, value in changes.items()]
