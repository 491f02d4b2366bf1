"""The data files of the system contracts, which `node.chain.contracts` loads.

Validators.vy is the source of the validator contract, and Changes.vy that of the
contract for votes on settings. `python -m chandlery.node.chain.contract.build` compiles
them to JSON artifacts. predeploys.json holds the published code of the EIPs' system
contracts and of the CREATE2 deployer.
"""
