"""Emulated network links that delay and drop real packets between kernel TCP sockets.

    wires = await Wires.open()  # Raises OSError if the system does not support this.
    relay = wires.relay("a>b", host, port)
    await relay.start()  # The client connects to relay.port instead of to the server.
    relay.forth.way_s = relay.back.way_s = 0.04

A plain `TcpRelay` only delays bytes, so it does not model slow start, congestion
windows or loss recovery. This module tunnels each connection through a second TCP
connection in a private network namespace. The namespace's only device is a TUN device,
which passes every packet to this process. This process either drops the packet, or
delays it and writes it back. It swaps the packet's source and destination addresses,
which keeps all checksums valid.

Each link has its own IP address. The host's network is not changed, `netem` is not
needed, and the namespace disappears when its last socket is closed.

The programs under test still connect to loopback, so their TCP keepalives and connect
timeouts are not affected by the delay. This module needs either root, or user
namespaces and a `/dev/net/tun` that all users may open.

Source: Linux, Documentation/networking/tuntap.rst; unshare(2), netdevice(7); RFC 791.
"""

import asyncio
import ctypes
import os
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress
from ipaddress import IPv4Address

from chandlery.common.installed import PYTHON_MODULE
from chandlery.common.relay import (
    Connections,
    Direction,
    Find,
    Streams,
    TcpRelay,
    dial,
    join,
)

OWN, MASK = IPv4Address("10.0.0.1"), IPv4Address("255.255.0.0")
# Port of the server inside the network namespace. Clients use higher, ephemeral ports.
# The destination port therefore shows whether a packet is going to the server or to a
# client.
PORT = 4000
PACKET_BYTES = 1500
# Maximum number of packets in flight in one direction of a link. Further packets are
# dropped, as they would be by a router with a full queue.
PACKETS_MAX = 4096
# Maximum number of packets read from the TUN device before yielding to the event loop.
TURN_PACKETS = 256
# Packets may be delivered this much early, because event loop timers have millisecond
# resolution.
EARLY_S = 0.0005
# A helper process creates sockets inside the network namespace. This is the number of
# sockets that it returns per request.
STOCK = 32
ANSWER_S = 60.0
# TCP congestion control algorithm for the emulated links. It is fixed to the Linux
# default, so that results do not depend on this machine's configuration.
CONGESTION = b"cubic"

CLONE_NEWNET, CLONE_NEWUSER = 0x40000000, 0x10000000
TUNSETIFF, IFF_TUN, IFF_NO_PI, IFF_UP = 0x400454CA, 0x1, 0x1000, 0x1
SIOCSIFFLAGS, SIOCSIFADDR, SIOCSIFNETMASK, SIOCSIFTXQLEN = (
    0x8914,
    0x8916,
    0x891C,
    0x8943,
)
DEVICE = b"wires"


class _Way:
    """A FIFO queue of the packets in flight in one direction of a link."""

    def __init__(self, direction: Direction, device: int) -> None:
        self._direction, self._device = direction, device
        self._packets: deque[tuple[float, bytes]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def carry(self, packet: bytes) -> None:
        if self._direction.drops() or len(self._packets) >= PACKETS_MAX:
            return
        self._packets.append((time.monotonic() + self._direction.least_s, packet))
        if self._timer is None:
            self._deliver()

    def _deliver(self) -> None:
        self._timer, now_s = None, time.monotonic()
        while self._packets and self._packets[0][0] <= now_s + EARLY_S:
            os.write(self._device, self._packets.popleft()[1])
        if self._packets:
            wait_s = self._packets[0][0] - now_s
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._deliver)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


class Wires:
    """A network namespace and the emulated links in it."""

    def __init__(self, keeper: "_Keeper", device: int) -> None:
        self._keeper, self._device = keeper, device
        self._ways: dict[bytes, tuple[_Way, _Way]] = {}
        self._servers: dict[tuple[str, int], tuple[str, int]] = {}
        self._stock: list[int] = []
        self._asking = asyncio.Lock()
        self._far_ends = Connections(self._arrive)

    @classmethod
    async def open(cls) -> "Wires":
        """Create the private network namespace. Raises OSError if the operating system
        does not support it or the user lacks permission.
        """
        if sys.platform != "linux":
            raise OSError("network namespaces require Linux")
        keeper = _Keeper()
        try:
            device, listener = await asyncio.to_thread(keeper.receive)
        except BaseException:
            keeper.close()
            raise
        found = cls(keeper, device)
        os.set_blocking(device, False)
        asyncio.get_running_loop().add_reader(device, found._read)
        await found._far_ends.start(socket.socket(fileno=listener))
        return found

    def relay(
        self, name: str, host: str, port: int, find: Find | None = None
    ) -> TcpRelay:
        """Return a `TcpRelay` whose traffic crosses a new emulated network link.

        Unlike a plain `TcpRelay`, it does not count the bytes that it forwards.
        """
        return _WiredRelay(self, name, host, port, find)

    def lay(self, forth: Direction, back: Direction) -> str:
        """Add an emulated network link and return its IP address.

        `forth` and `back` hold the delay and faults for its two directions.
        """
        address = OWN + 1 + len(self._ways)
        self._ways[address.packed] = _Way(forth, self._device), _Way(back, self._device)
        return str(address)

    async def dial(self, link: str, server: tuple[str, int]) -> Streams:
        """Connect to `server` through the link that has the address `link`."""
        near = await self._socket()
        try:
            near.bind((str(OWN), 0))
            # Remember which server this connection should reach, keyed by the link and
            # the source port. The method `_arrive` accepts the other end of the
            # connection and looks up the server there.
            self._servers[link, near.getsockname()[1]] = server
            await asyncio.get_running_loop().sock_connect(near, (link, PORT))
            return await asyncio.open_connection(sock=near)
        except BaseException:
            near.close()
            raise

    async def close(self) -> None:
        """Close all connections and destroy the namespace."""
        await self._far_ends.stop()
        asyncio.get_running_loop().remove_reader(self._device)
        for ways in self._ways.values():
            for way in ways:
                way.close()
        for file in (self._device, *self._stock):
            os.close(file)
        self._keeper.close()

    async def _socket(self) -> socket.socket:
        async with self._asking:
            if not self._stock:
                await asyncio.shield(asyncio.to_thread(self._restock))
            found = socket.socket(fileno=self._stock.pop())
        found.setblocking(False)
        return found

    def _restock(self) -> None:
        self._stock += self._keeper.sockets()

    async def _arrive(self, far_end: Streams) -> None:
        server = self._servers.pop(far_end[1].get_extra_info("peername"), None)
        if server is not None:
            await join(far_end, await dial(server))

    def _read(self) -> None:
        for _ in range(TURN_PACKETS):
            try:
                packet = os.read(self._device, PACKET_BYTES)
            except BlockingIOError:
                return
            source, link = packet[12:16], packet[16:20]
            # 0x45 is the first byte of an IPv4 header without options.
            if packet[0] == 0x45 and (ways := self._ways.get(link)):
                is_back = int.from_bytes(packet[22:24]) != PORT
                ways[is_back].carry(packet[:12] + link + source + packet[20:])


class _WiredRelay(TcpRelay):
    def __init__(
        self, wires: Wires, name: str, host: str, port: int, find: Find | None = None
    ) -> None:
        super().__init__(name, host, port, find)
        self._wires = wires
        self._link = wires.lay(self.forth, self.back)

    async def _carry(self, client: Streams, server: tuple[str, int]) -> None:
        await join(client, await self._wires.dial(self._link, server))


class _Keeper:
    """A helper process that creates sockets inside the private network namespace.

    A separate process is needed because a multithreaded process cannot enter a user
    namespace. All methods of this class are blocking.
    """

    def __init__(self) -> None:
        self._line, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._line.settimeout(ANSWER_S)
        with theirs:
            self._process = subprocess.Popen(
                [*PYTHON_MODULE, __name__],
                stdin=theirs.fileno(),
                start_new_session=True,
            )

    def sockets(self) -> list[int]:
        self._line.send(b"more")
        return self.receive()

    def receive(self) -> list[int]:
        said, files, _, _ = socket.recv_fds(self._line, 1024, STOCK)
        if not files:
            raise OSError(
                said.decode().strip() or "the namespace helper process sent no socket"
            )
        for file in files:
            os.set_inheritable(file, False)
        return files

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._line.close()


def _enter_namespace() -> int:
    """Enter a new network namespace, create its TUN device, and return the device's
    file descriptor.
    """
    from fcntl import ioctl

    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET) and libc.unshare(CLONE_NEWNET | CLONE_NEWUSER):
        raise OSError(f"no network namespace: {os.strerror(ctypes.get_errno())}")
    device = os.open("/dev/net/tun", os.O_RDWR)
    ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE, IFF_TUN | IFF_NO_PI))
    with socket.socket() as one:
        for what, address in ((SIOCSIFADDR, OWN), (SIOCSIFNETMASK, MASK)):
            told = struct.pack("16sH2x4s16x", DEVICE, socket.AF_INET, address.packed)
            ioctl(one, what, told)
        # Enlarging the device's transmit queue needs real root privileges. Inside a
        # user namespace, keep the default length.
        with suppress(PermissionError):
            ioctl(one, SIOCSIFTXQLEN, struct.pack("16si20x", DEVICE, PACKETS_MAX))
        ioctl(one, SIOCSIFFLAGS, struct.pack("16sH22x", DEVICE, IFF_UP))
    # Disable the kernel's TCP metrics cache. Otherwise, measurements such as round-trip
    # times would carry over to new connections after the link's conditions change.
    with suppress(OSError), open("/proc/sys/net/ipv4/tcp_no_metrics_save", "w") as file:
        file.write("1")
    return device


def _new_socket() -> socket.socket:
    found = socket.socket(proto=socket.IPPROTO_TCP)
    found.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with suppress(OSError):
        found.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, CONGESTION)
    return found


def _keep(line: socket.socket) -> None:
    """Main function of the helper process that owns the network namespace.

    It first sends the TUN device and a listening socket to the parent process. It then
    answers each request with a batch of new sockets, until the parent disconnects.
    """
    try:
        device, listener = _enter_namespace(), _new_socket()
        listener.bind((str(OWN), PORT))
    except OSError as error:
        line.send(str(error).encode())
        return
    socket.send_fds(line, [b" "], [device, listener.detach()])
    while line.recv(16):
        made = [_new_socket() for _ in range(STOCK)]
        socket.send_fds(line, [b" "], [one.fileno() for one in made])
        for one in made:
            one.close()


if __name__ == "__main__":
    with suppress(ConnectionError):
        _keep(socket.socket(fileno=sys.stdin.fileno()))
