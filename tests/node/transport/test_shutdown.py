"""Tests that a mesh stops at any point while it closes an outbound connection."""

import asyncio
from pathlib import Path

from tests.node.transport.loopback import DEADLINE_S, KEYS, loopback


async def test_mesh_stop_does_not_hang_while_a_connection_is_closing(
    tmp_path: Path,
) -> None:
    """A cancellation can be lost in one particular iteration of the event loop, so stop
    a new mesh after each number of iterations in turn.
    """
    for iterations in range(30):
        async with loopback(tmp_path / str(iterations)) as network:
            server = await network.start(KEYS[1])
            client = await network.start(KEYS[0], dial=[server])
            await network.connected()
            client.mesh.set_allowed_validators([client.address])
            assert not client.sees(server)
            for _ in range(iterations):
                await asyncio.sleep(0)
            async with asyncio.timeout(DEADLINE_S):
                await client.mesh.stop()
