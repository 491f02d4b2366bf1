"""Reads the Linux kernel's counters of TCP connections, and finds their processes.

    for connection in read_connections():
        print(connection.destination_host_and_port, connection.bytes_acked)

The counters are read over netlink, which needs no privileges and does not slow the
connections.

Source: sock_diag(7); `struct inet_diag_msg` in linux/inet_diag.h; `struct tcp_info` in
linux/tcp.h.
"""

import os
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 0x1
_NLM_F_DUMP = 0x300
_ESTABLISHED_STATE_MASK = 1 << 1
_INET_DIAG_INFO = 2  # The attribute that holds `struct tcp_info`.
_NETLINK_HEADER_STRUCT = struct.Struct("=IHHII")
_DIAG_REQUEST_STRUCT = struct.Struct("=BBBxI48s")  # `struct inet_diag_req_v2`
# The socket id and inode in `inet_diag_msg`.
_DIAG_MESSAGE_STRUCT = struct.Struct("=4x48s16xI")
_SOCKET_ID_STRUCT = struct.Struct("!2xH4s12x4s12x4xQ")
_ATTRIBUTE_HEADER_STRUCT = struct.Struct("=HH")
# The fields `bytes_acked`, `data_segs_in` and `data_segs_out` of `struct tcp_info`.
_TCP_INFO_COUNTERS_STRUCT = struct.Struct("=120xQ24xII")
_RECEIVE_BUFFER_BYTES = 1 << 18
_NETLINK_REQUESTS_PER_BATCH = 64
"""Requests per batch. Their responses must fit into the socket's receive buffer."""
_NETLINK_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class TcpConnection:
    """One end of an established IPv4 connection, with its counters since it opened.

    `socket_id` is the kernel's id for the socket, which `read_connections` accepts. The
    kernel never reuses a `cookie`. Only segments with data are counted.
    """

    socket_id: bytes
    cookie: int
    inode: int
    source_host: str
    destination_host_and_port: tuple[str, int]
    bytes_acked: int
    segments_in: int
    segments_out: int


def read_connections(socket_ids: Sequence[bytes] | None = None) -> list[TcpConnection]:
    """Return all established IPv4 connections, or those of `socket_ids` that still
    exist, which avoids a scan of all sockets. Raises OSError, also on other systems.
    """
    if sys.platform != "linux":
        raise OSError("socket statistics need Linux")
    family = socket.AF_NETLINK
    with socket.socket(family, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as sock:
        sock.settimeout(_NETLINK_TIMEOUT_S)
        bodies = (
            _query_all_sockets(sock)
            if socket_ids is None
            else _query_sockets_by_id(sock, socket_ids)
        )
        return [_decode_connection(body) for body in bodies]


def _query_all_sockets(sock: socket.socket) -> Iterator[bytes]:
    sock.send(_encode_diag_request(b"", _NLM_F_DUMP))
    for kind, body in _receive_netlink_messages(sock):
        if kind != _SOCK_DIAG_BY_FAMILY:  # NLMSG_DONE or NLMSG_ERROR ends the dump.
            if errno := -struct.unpack_from("=i", body)[0]:
                raise OSError(errno, os.strerror(errno))
            return
        yield body


def _query_sockets_by_id(
    sock: socket.socket, socket_ids: Sequence[bytes]
) -> Iterator[bytes]:
    responses = _receive_netlink_messages(sock)
    for start in range(0, len(socket_ids), _NETLINK_REQUESTS_PER_BATCH):
        batch = socket_ids[start : start + _NETLINK_REQUESTS_PER_BATCH]
        sock.send(b"".join(map(_encode_diag_request, batch)))
        for _ in batch:
            kind, body = next(responses)
            if kind == _SOCK_DIAG_BY_FAMILY:  # A closed connection gives an error.
                yield body


def _encode_diag_request(socket_id: bytes, flags: int = 0) -> bytes:
    size = _NETLINK_HEADER_STRUCT.size + _DIAG_REQUEST_STRUCT.size
    extensions = 1 << (_INET_DIAG_INFO - 1)
    header = _NETLINK_HEADER_STRUCT.pack(
        size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST | flags, 0, 0
    )
    return header + _DIAG_REQUEST_STRUCT.pack(
        socket.AF_INET,
        socket.IPPROTO_TCP,
        extensions,
        _ESTABLISHED_STATE_MASK,
        socket_id,
    )


def _receive_netlink_messages(sock: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each netlink message."""
    while True:
        data = sock.recv(_RECEIVE_BUFFER_BYTES)
        offset = 0
        while offset < len(data):
            length, kind, *_ = _NETLINK_HEADER_STRUCT.unpack_from(data, offset)
            yield kind, data[offset + _NETLINK_HEADER_STRUCT.size : offset + length]
            offset += _align_to_4_bytes(length)


def _decode_connection(body: bytes) -> TcpConnection:
    socket_id, inode = _DIAG_MESSAGE_STRUCT.unpack_from(body)
    port, source, host, cookie = _SOCKET_ID_STRUCT.unpack(socket_id)
    info = b""
    offset = _DIAG_MESSAGE_STRUCT.size
    while offset < len(body):
        length, kind = _ATTRIBUTE_HEADER_STRUCT.unpack_from(body, offset)
        if kind == _INET_DIAG_INFO:
            info = body[offset + _ATTRIBUTE_HEADER_STRUCT.size : offset + length]
        offset += _align_to_4_bytes(length)
    # The counters that an old kernel lacks are read as zero.
    counters = _TCP_INFO_COUNTERS_STRUCT.unpack_from(
        info.ljust(_TCP_INFO_COUNTERS_STRUCT.size, b"\0")
    )
    addresses = socket.inet_ntoa(source), (socket.inet_ntoa(host), port)
    return TcpConnection(socket_id, cookie, inode, *addresses, *counters)


def _align_to_4_bytes(length: int) -> int:
    return (length + 3) & ~3


def socket_owners(pids: Mapping[str, Iterable[int]]) -> dict[int, str]:
    """Return the owner of each socket by its inode, given each owner's process ids."""
    return {
        inode: name
        for name, owner_pids in pids.items()
        for pid in owner_pids
        for inode in _socket_inodes(pid)
    }


def _socket_inodes(pid: int) -> Iterator[int]:
    """Yield the inodes of a process's sockets. It may exit or close them meanwhile."""
    with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with suppress(OSError):
                if (target := os.readlink(entry)).startswith("socket:["):
                    yield int(target.removeprefix("socket:[").removesuffix("]"))
