"""Tests that order lists are paginated newest first, and that every order
is reachable.
"""

import os

from tests.browser import Shopper
from tests.common.wording import figures_in, mentions
from tests.shop_contract.storefront.conftest import (
    CentralShop,
    Visit,
    enter_by_token,
)

ORDERS = 205  # three pages of a hundred
PAGE = 100


def buy_many(shop: CentralShop, token: str) -> list[int]:
    """Buy ORDERS candles in batches of sixteen and return the order numbers."""
    sku = shop.ask("/api/catalogue", token)["skus"][0]
    numbers: list[int] = []
    while len(numbers) < ORDERS:
        orders = [
            {
                "reference": "0x" + os.urandom(32).hex(),
                "design": sku["design"],
                "quantity": 1,
                "maximum_price": sku["price"],
                "delivery": "0x0a",
            }
            for _ in range(min(16, ORDERS - len(numbers)))
        ]
        due = str(int(sku["price"]) * len(orders))
        body = {"orders": orders, "payment": due}
        bought = shop.ask("/api/batches", token, body)
        numbers += [order["id"] for order in bought["orders"]]
    return numbers


def shown(shopper: Shopper, css: str) -> list[int]:
    """Return the order numbers in a list, as displayed."""
    return list(
        shopper.driver.execute_script(
            "return [...document.querySelectorAll(arguments[0] + ' [data-order]')]"
            ".map((card) => Number(card.dataset.order))",
            css,
        )
    )


def until_shown(shopper: Shopper, goal: int) -> None:
    shopper.until(lambda: len(shown(shopper, "#orders")) == goal, f"{goal} orders")


def test_order_lists_are_paginated_and_every_order_is_reachable(
    central_shop: CentralShop, visit: Visit
) -> None:
    token = central_shop.staff_token("collector-")
    numbers = buy_many(central_shop, token)
    shopper = visit(central_shop.url + "/", "#account")
    enter_by_token(shopper, token)
    shopper.go("orders")
    assert shown(shopper, "#orders") == numbers[: -PAGE - 1 : -1]
    for goal in (2 * PAGE, ORDERS):
        shopper.click("#more")
        until_shown(shopper, goal)
    assert shown(shopper, "#orders") == numbers[::-1]
    assert shopper.find("#more") is None

    shopper.go("board")
    queue = "[data-queue='paid']"
    assert mentions(shopper.text(f"{queue} > h2"), "100 or more")
    shopper.click("#more-paid")
    shopper.until(
        lambda: figures_in(shopper.text(f"{queue} > h2")) == [200], "a second page"
    )
    waiting = shown(shopper, queue)
    assert waiting == sorted(waiting)
