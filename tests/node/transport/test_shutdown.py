"""Tests that a mesh stops in every state that an outbound connection can be in.

A cancellation can be lost if it arrives in one particular iteration of the event loop.
These tests therefore stop a new mesh after each number of iterations in turn.
"""

import asyncio
from pathlib import Path

from tests.node.transport.loopback import DEADLINE_S, KEYS, TestNode, loopback

ITERATIONS = 60
"""More event loop iterations than a handshake or a disconnection usually takes."""


async def stop_after(iterations: int, node: TestNode) -> None:
    for _ in range(iterations):
        await asyncio.sleep(0)
    async with asyncio.timeout(DEADLINE_S):
        await node.mesh.stop()
    assert node.mesh.peers() == []


async def test_a_mesh_stops_while_its_peer_disconnects(tmp_path: Path) -> None:
    for iterations in range(ITERATIONS):
        async with loopback(tmp_path / str(iterations)) as network:
            server = await network.start(KEYS[1])
            client = await network.start(KEYS[0], dial=[server])
            await network.connected()
            await asyncio.gather(server.mesh.stop(), stop_after(iterations, client))


async def test_a_mesh_stops_while_it_dials(tmp_path: Path) -> None:
    for iterations in range(ITERATIONS):
        async with loopback(tmp_path / str(iterations)) as network:
            server = await network.start(KEYS[1])
            await stop_after(iterations, await network.start(KEYS[0], dial=[server]))


async def test_a_mesh_stops_while_it_closes_a_connection(tmp_path: Path) -> None:
    for iterations in range(ITERATIONS):
        async with loopback(tmp_path / str(iterations)) as network:
            server = await network.start(KEYS[1])
            client = await network.start(KEYS[0], dial=[server])
            await network.connected()
            client.mesh.admit([client.address])
            assert not client.sees(server)
            await stop_after(iterations, client)
