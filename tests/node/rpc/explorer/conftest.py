"""Reuses the storefront tests' browser, which is shared by the whole run."""

from tests.shop_contract.storefront.conftest import chromium, visit

__all__ = ["chromium", "visit"]
