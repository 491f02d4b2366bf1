"""Tests the count of the bytes that a component sends to other hosts."""

import os
import socket

import pytest

from chandlery.bench.cluster.traffic import SentBytesCounter
from chandlery.common.timing import wait_until

SIZE = 50_000
SYN = 1  # The kernel counts the handshake of an outgoing connection as one byte.


@pytest.mark.parametrize(
    ("host", "counted"), [("127.0.0.2", SIZE + SYN), ("127.0.0.1", 0)]
)
def test_traffic_meter_counts_sent_bytes_once_even_after_the_socket_closes(
    host, counted
):
    meter, pids = SentBytesCounter(), {"web": [os.getpid()], "gone": [2**22 + 1]}
    try:
        before = meter.sample(pids)["web"]
    except OSError as error:
        pytest.skip(f"this kernel has no sock_diag: {error}")
    with (
        socket.create_server((host, 0)) as server,
        socket.create_connection(server.getsockname(), 60, ("127.0.0.1", 0)) as client,
        server.accept()[0] as accepted,
    ):
        client.sendall(bytes(SIZE))
        assert len(accepted.recv(SIZE, socket.MSG_WAITALL)) == SIZE
        wait_until(lambda: meter.sample(pids)["web"] - before >= counted, "acks", 60)
        assert meter.sample(pids)["web"] - before == counted
    assert meter.sample(pids)["web"] - before == counted
    assert meter.sample(pids)["gone"] == 0
