"""The candle shop: its business rules, smart contract and storefront. The rules and the
storefront are shared by the PostgreSQL and blockchain backends.
"""

from chandlery.released import disable_assert_rewriting

disable_assert_rewriting()

# True if a source checkout was imported as `shop_contract`, the former name of
# `chandlery.shop_contract`.
if __name__ == "shop_contract":
    from chandlery.common.former import redirect_former_package

    redirect_former_package(__name__)
