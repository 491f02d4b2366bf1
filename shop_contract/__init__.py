"""The candle shop: its business rules, smart contract and storefront. The rules and the
storefront are shared by the PostgreSQL and blockchain backends.
"""
