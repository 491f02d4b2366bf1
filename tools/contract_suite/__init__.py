"""The contracts and tests that `tools.contract_figures` runs with each tool."""
