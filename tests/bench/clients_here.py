"""The installed HTTP clients, as test parameters."""

from importlib.util import find_spec

import pytest

from chandlery.bench.workload.scenario import HTTP_CLIENT_LIBRARIES

INSTALLED = [name for name in HTTP_CLIENT_LIBRARIES if find_spec(name) is not None]
CLIENTS_HERE = [
    pytest.param(
        name,
        marks=pytest.mark.skipif(
            find_spec(name) is None,
            reason=f"{name} is not installed (extra bench)",
        ),
    )
    for name in HTTP_CLIENT_LIBRARIES
]
