"""Define a workload for `chandlery compare --workload FILE` (see docs/workloads.md).

    from chandlery.workload import ServiceWorkload, read, write

    class Notes(ServiceWorkload):
        command = "python service.py"

        @write(weight=1)
        async def add_note(self, user):
            await user.post("/notes", json={"key": user.key, "author": user.id})

        @read(weight=4)
        async def list_notes(self, user):
            await user.get("/notes", params={"author": user.id})

        async def read_back(self, service):
            return [note["key"] for note in await service.get("/notes")]

A file defines a `ChainWorkload`, a `ServiceWorkload` or one of each. The benchmark does
the timing, signing, nonces, retries and failover. A method runs once per operation, and
only a request that fails is sent again.
"""

from chandlery.bench.clients.interface import RequestError
from chandlery.bench.clients.web import Response
from chandlery.bench.harness.chain import (
    Chain,
    ChainUser,
    ChainWorkload,
    Event,
    Receipt,
)
from chandlery.bench.harness.definition import read, write
from chandlery.bench.harness.http import HttpSession
from chandlery.bench.harness.service import Service, ServiceUser, ServiceWorkload
from chandlery.bench.workload.contracts import Contract, ContractCall

__all__ = [
    "Chain",
    "ChainUser",
    "ChainWorkload",
    "Contract",
    "ContractCall",
    "Event",
    "HttpSession",
    "Receipt",
    "RequestError",
    "Response",
    "Service",
    "ServiceUser",
    "ServiceWorkload",
    "read",
    "write",
]
