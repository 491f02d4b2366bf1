"""Tests that CPU per request is measured on real servers, for successful
requests only.
"""

import re
import socket
import sys
from itertools import count
from pathlib import Path

import pytest

from tools import request_cpu
from tools.request_cpu import (
    HTTP_RESPONSE_TEMPLATE,
    MINIMAL_SERVER_LABEL,
    measure_servers,
    send_requests,
)


def test_node_cpu_time_per_request_is_reported_relative_to_a_minimal_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_cpu, "BATCH_SIZE_PER_CLIENT", 2)
    lines = measure_servers(tmp_path / "net", 200, sys.executable)
    form = r"(.+?) +(\d+\.\d) us of CPU a request, (\d+\.\d\d) times"
    rows = [re.fullmatch(form, line).groups() for line in lines]
    assert [name for name, _, _ in rows] == [
        MINIMAL_SERVER_LABEL,
        "a node",
        "the other's",
    ]
    for _, us, times in rows:
        assert float(times) == pytest.approx(float(us) / float(rows[0][1]), rel=0.03)


@pytest.mark.parametrize("body", [b'{"error":{"code":-32005}}', b'{"res'])
def test_rpc_cpu_benchmark_raises_on_an_error_or_truncated_response(
    body: bytes,
) -> None:
    client, server = socket.socketpair()
    with client, server:
        server.sendall(HTTP_RESPONSE_TEMPLATE % (len(body), body))
        server.shutdown(socket.SHUT_WR)
        with pytest.raises(ConnectionError, match="no result"):
            send_requests([client], count())
