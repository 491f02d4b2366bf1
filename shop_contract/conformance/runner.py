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

from chandlery.common.documents import did_you_mean, parse_json
from chandlery.shop_contract.conformance.adapter import Ability, Handle, ShopAdapter
from chandlery.shop_contract.rules.catalogue import Design, OptionKind
from chandlery.shop_contract.rules.orders import Action, OrderRequest, Party
from chandlery.shop_contract.rules.reasons import Rejected

FORM = 1
ORDER = "reference design quantity maximum_price delivery"
# Space-separated names of the fields that any step of a test vector may have.
# `STEP_FIELDS` lists the additional fields of each operation.
OF_ALL_STEPS = "op by expect then amount_out"
STEP_FIELDS = {
    **dict.fromkeys((action.value for action in Action), "order"),
    "place": f"{ORDER} payment",
    "place_batch": "orders payment",
    "place_unpaid": ORDER,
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
class Vector:
    """A test vector: a sequence of operations with their expected results, to run on a
    freshly set-up shop.
    """

    name: str
    needs: frozenset[Ability]
    steps: Sequence[Mapping[str, Any]]

    def __str__(self) -> str:
        return self.name


def load_vectors() -> list[Vector]:
    """Load all vectors, ordered by file name. Raises ValueError for an invalid file."""
    found: list[Vector] = []
    folder = files("chandlery.shop_contract") / "vectors"
    for entry in sorted(folder.iterdir(), key=lambda entry: entry.name):
        if entry.name.endswith(".json"):
            document = parse_json(entry.read_bytes(), entry.name)
            found += parse_vectors(document, entry.name)
    return found


def parse_vectors(document: Mapping[str, Any], source: str) -> list[Vector]:
    """Parse the test vectors in one JSON document. Each vector's name is prefixed with
    the file name `source`.

    Raises ValueError for an unknown field, so that a misspelt field is not silently
    ignored.
    """
    if document.get("form") != FORM:
        raise ValueError(f"{source}: form {document.get('form')} is not {FORM}")
    for item in document["vectors"]:
        for number, step in enumerate(item["steps"], start=1):
            where = f"{source}: {item['name']}: step {number}"
            _check(step["op"], STEP_FIELDS, f"{where}: no operation")
            fields = f"{OF_ALL_STEPS} {STEP_FIELDS[step['op']]}".split()
            for name in step:
                _check(name, fields, f"{where}: {step['op']} has no field")
            for name in (name for order in step.get("orders", ()) for name in order):
                _check(name, ORDER.split(), f"{where}: an order has no field")
    return [
        Vector(
            name=f"{source.removesuffix('.json')}: {item['name']}",
            needs=frozenset(Ability(need) for need in item.get("needs", ())),
            steps=item["steps"],
        )
        for item in document["vectors"]
    ]


def _check(name: str, known: Collection[str], lacking: str) -> None:
    if name not in known:
        raise ValueError(f"{lacking} '{name}'; {did_you_mean(name, known)}")


def whole(value: object) -> int:
    """Parse an integer given as a JSON number or decimal string. Raises ValueError."""
    if isinstance(value, str) and re.fullmatch(r"-?[0-9]+", value):
        return int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    raise ValueError(f"numbers in a vector must be integers, not {value!r}")


def reference_bytes(name: str) -> bytes:
    """Convert an order's name in a test vector to the order's idempotency key.

    A name of the form "0x..." is decoded as hex. Any other name is hashed.
    """
    if name.startswith("0x"):
        return bytes.fromhex(name[2:])
    return hashlib.sha256(name.encode()).digest()


def envelope_bytes(text: str) -> bytes:
    """Convert a test vector's notation for an encrypted delivery address to bytes. ""
    gives no bytes, "0x..." is decoded as hex, and "bytes:N" gives N filler bytes.
    """
    if text.startswith("bytes:"):
        return b"\xee" * whole(text.removeprefix("bytes:"))
    return bytes.fromhex(text.removeprefix("0x"))


def design_of(text: str) -> Design:
    """Parse a design from "shape/size/scent"."""
    shape, size, scent = text.split("/")
    return Design(whole(shape), whole(size), whole(scent))


def request_of(item: Mapping[str, Any]) -> OrderRequest:
    """Build an order request from a step, with valid defaults for missing fields."""
    return OrderRequest(
        design=design_of(item.get("design", "0/0/0")),
        quantity=whole(item.get("quantity", 1)),
        maximum_price=whole(item.get("maximum_price", 2**256 - 1)),
        reference=reference_bytes(item["reference"]),
        delivery=envelope_bytes(item.get("delivery", "bytes:64")),
    )


Step = Mapping[str, Any]

# These steps set up the shop before every test vector. They add two shapes, two sizes
# and two scents, and appoint the staff. Of the eight resulting designs, one costs 1000
# and has ten in stock, one costs more, one is out of stock, and five are not for sale.
OPENING: Sequence[Step] = (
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


def run_vector(vector: Vector, shop: ShopAdapter) -> list[str]:
    """Set up an empty shop and run a test vector on it. Return a message for each
    result that differs from the expected one.

    The caller must skip a vector whose `needs` are not all in `shop.abilities`.
    Exceptions from the adapter propagate.
    """
    run = Run(shop)
    run.take_all(OPENING)
    for number, step in enumerate(vector.steps, start=1):
        run.take(step, f"step {number} ({step['op']})")
    return run.differences


def take_opening(shop: ShopAdapter) -> None:
    """Run the setup steps in `OPENING` on an empty shop. Raises ValueError if a step is
    rejected.
    """
    run = Run(shop)
    run.take_all(OPENING)
    if run.differences:
        raise ValueError(f"the shop cannot be opened: {'; '.join(run.differences)}")


class Run:
    """The state while one test vector runs: the shop, the ids of the orders placed so
    far, and the mismatches found so far.
    """

    def __init__(self, shop: ShopAdapter) -> None:
        self.shop = shop
        self.handles: dict[bytes, Handle] = {}
        self.differences: list[str] = []

    def take_all(self, steps: Sequence[Step]) -> None:
        for step in steps:
            self.take(step)

    def take(self, step: Step, where: str = "opening") -> None:
        answer = self.perform(step)
        said = f"rejected: {answer.reason}" if isinstance(answer, Rejected) else "ok"
        self._compare(where, said, step.get("expect", "ok"))
        if "amount_out" in step:
            self._compare(f"{where}: amount", answer, whole(step["amount_out"]))
        for name, expected in step.get("then", {}).items():
            if isinstance(expected, Mapping):
                for key, value in expected.items():
                    seen = self.observe(name, key)
                    self._compare(f"{where}: {name} of {key}", seen, value)
            else:
                self._compare(f"{where}: {name}", self.observe(name, ""), expected)

    def _compare(self, what: str, seen: object, expected: object) -> None:
        if str(seen) != str(expected):
            self.differences.append(f"{what}: expected {expected}, got {seen}")

    def perform(self, step: Step) -> object:
        """Perform one step's operation and return the shop's result."""
        shop, by = self.shop, step.get("by", "")
        match step["op"]:
            case "wait":
                shop.wait(whole(step["seconds"]))
                return None
            case "place":
                request = request_of(step)
                placed = shop.place(by, request, whole(step["payment"]))
                return self._remember([step], [placed])
            case "place_unpaid":
                return self._remember([step], [shop.place_unpaid(by, request_of(step))])
            case "place_batch":
                orders = step["orders"]
                requests = [request_of(order) for order in orders]
                batch = shop.place_batch(by, requests, whole(step["payment"]))
                if isinstance(batch, Rejected):
                    return batch
                return self._remember(orders, batch)
            case "pay":
                return shop.pay(by, self.handle(step["order"]), whole(step["amount"]))
            case "redirect":
                envelope = envelope_bytes(step["delivery"])
                return shop.redirect(by, self.handle(step["order"]), envelope)
            case "set_profile":
                return shop.set_profile(by, envelope_bytes(step["delivery"]))
            case "withdraw":
                return shop.withdraw(by)
            case word if word in set(Action):
                return shop.act(by, Action(word), self.handle(step["order"]))
            case _:
                return self._keep_shop(step)

    def _keep_shop(self, step: Step) -> object:
        shop, by = self.shop, step.get("by", "")
        operations: dict[str, Callable[[], object]] = {
            "add_option": lambda: shop.add_option(
                by, OptionKind(step["kind"]), step["name"]
            ),
            "set_prices": lambda: shop.set_prices(by, _changes(step["prices"])),
            "adjust_stock": lambda: shop.adjust_stock(by, _changes(step["changes"])),
            "set_paused": lambda: shop.set_paused(by, step["paused"]),
            "set_role": lambda: shop.set_role(
                by, Party(step["party"]), step["holder"], step["enabled"]
            ),
            "transfer_ownership": lambda: shop.transfer_ownership(by, step["to"]),
            "accept_ownership": lambda: shop.accept_ownership(by),
        }
        if step["op"] not in operations:
            raise ValueError(f"unknown operation {step['op']!r}")
        return operations[step["op"]]()

    def observe(self, name: str, key: str) -> object:
        """Read one value from the shop, so that it can be compared with a test step's
        expected value.

        `name` is the kind of value, such as "status" or "stock". `key` selects the
        order, design or account, and is empty for shop-wide values.
        """
        shop = self.shop
        observations: dict[str, Callable[[], object]] = {
            "status": lambda: shop.order(self.handle(key)).status,
            "total": lambda: shop.order(self.handle(key)).total,
            "quantity": lambda: shop.order(self.handle(key)).quantity,
            "order_version": lambda: shop.order(self.handle(key)).catalogue_version,
            "deadline_in": lambda: (
                shop.order(self.handle(key)).deadline_s - shop.now_s()
            ),
            "deadline": lambda: shop.order(self.handle(key)).deadline_s,
            "stock": lambda: getattr(shop.sku(design_of(key)), "stock", None),
            "price": lambda: getattr(shop.sku(design_of(key)), "price", None),
            "owed": lambda: shop.owed(key),
            "escrowed": shop.escrowed,
            "version": shop.catalogue_version,
        }
        return observations[name]()

    def handle(self, name: str) -> Handle:
        """Return the shop's id for the order that the test vector calls `name`."""
        if name == "unknown":
            return self.shop.unknown_order()
        return self.handles[reference_bytes(name)]

    def _remember(
        self, steps: Sequence[Step], placed: Sequence[Handle | Rejected]
    ) -> object:
        for step, handle in zip(steps, placed, strict=True):
            if isinstance(handle, Rejected):
                return handle
            self.handles[reference_bytes(step["reference"])] = handle
        return None


def _changes(changes: Mapping[str, Any]) -> list[Any]:
    return [(design_of(key), whole(value)) for key, value in changes.items()]
