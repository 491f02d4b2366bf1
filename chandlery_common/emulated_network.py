"""Emulated network links that delay and drop real packets between kernel TCP sockets.

    network = await EmulatedNetwork.open()  # Raises OSError if unsupported.
    relay = network.create_emulated_relay("a>b", host, port)
    await relay.start()  # The client connects to relay.port instead of to the server.
    relay.link_to_server.one_way_delay_s = relay.link_to_client.one_way_delay_s = 0.04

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

from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.relay import (
    OneWayLink,
    ServerAddressLookup,
    StreamPair,
    TcpRelay,
    TcpServer,
    dial,
    pipe_both_ways,
)

TUN_DEVICE_ADDRESS = IPv4Address("10.0.0.1")
NETMASK = IPv4Address("255.255.0.0")
# Port of the server inside the network namespace. Clients use higher, ephemeral ports.
# The destination port therefore shows whether a packet is going to the server or to a
# client.
FORWARDING_SERVER_PORT = 4000
MTU_BYTES = 1500
# Maximum number of packets in flight in one direction of a link. Further packets are
# dropped, as they would be by a router with a full queue.
MAX_QUEUED_PACKETS = 4096
# Maximum number of packets read from the TUN device before yielding to the event loop.
MAX_PACKETS_PER_READ = 256
# Packets may be delivered this much early, because event loop timers have millisecond
# resolution.
EARLY_DELIVERY_TOLERANCE_S = 0.0005
# A helper process creates sockets inside the network namespace. This is the number of
# sockets that it returns per request.
SPARE_SOCKETS_PER_REFILL = 32
NAMESPACE_HELPER_TIMEOUT_S = 60.0
# TCP congestion control algorithm for the emulated links. It is fixed to the Linux
# default, so that results do not depend on this machine's configuration.
CONGESTION_CONTROL = b"cubic"

CLONE_NEWNET = 0x40000000
CLONE_NEWUSER = 0x10000000
TUNSETIFF = 0x400454CA
IFF_TUN = 0x1
IFF_NO_PI = 0x1000
IFF_UP = 0x1
SIOCSIFFLAGS = 0x8914
SIOCSIFADDR = 0x8916
SIOCSIFNETMASK = 0x891C
SIOCSIFTXQLEN = 0x8943
TUN_DEVICE_NAME = b"wires"


class _PacketQueue:
    """A FIFO queue of the packets in flight in one direction of a link."""

    def __init__(self, direction: OneWayLink, tun_fd: int) -> None:
        self._link_conditions = direction
        self._tun_fd = tun_fd
        self._packets: deque[tuple[float, bytes]] = deque()
        self._delivery_timer: asyncio.TimerHandle | None = None

    def enqueue(self, packet: bytes) -> None:
        if (
            self._link_conditions.should_drop_packet()
            or len(self._packets) >= MAX_QUEUED_PACKETS
        ):
            return
        self._packets.append(
            (time.monotonic() + self._link_conditions.min_delay_s, packet)
        )
        if self._delivery_timer is None:
            self._deliver_due_packets()

    def _deliver_due_packets(self) -> None:
        self._delivery_timer, now_s = None, time.monotonic()
        while (
            self._packets and self._packets[0][0] <= now_s + EARLY_DELIVERY_TOLERANCE_S
        ):
            os.write(self._tun_fd, self._packets.popleft()[1])
        if self._packets:
            wait_s = self._packets[0][0] - now_s
            self._delivery_timer = asyncio.get_running_loop().call_later(
                wait_s, self._deliver_due_packets
            )

    def close(self) -> None:
        if self._delivery_timer is not None:
            self._delivery_timer.cancel()


class EmulatedNetwork:
    """A network namespace and the emulated links in it."""

    def __init__(self, namespace_helper: _NamespaceHelperProcess, device: int) -> None:
        self._namespace_helper = namespace_helper
        self._tun_fd = device
        self._packet_queues: dict[bytes, tuple[_PacketQueue, _PacketQueue]] = {}
        self._server_by_client_address: dict[tuple[str, int], tuple[str, int]] = {}
        self._spare_socket_fds: list[int] = []
        self._socket_refill_lock = asyncio.Lock()
        self._forwarding_server = TcpServer(self._forward_to_server)

    @classmethod
    async def open(cls) -> EmulatedNetwork:
        """Create the private network namespace. Raises OSError if the operating system
        does not support it or the user lacks permission.
        """
        if sys.platform != "linux":
            raise OSError("network namespaces require Linux")
        helper = _NamespaceHelperProcess()
        try:
            tun_fd, listener_fd = await asyncio.to_thread(helper.receive_fds)
        except BaseException:
            helper.close()
            raise
        instance = cls(helper, tun_fd)
        os.set_blocking(tun_fd, False)
        asyncio.get_running_loop().add_reader(tun_fd, instance._read_packets)
        await instance._forwarding_server.start(socket.socket(fileno=listener_fd))
        return instance

    def create_emulated_relay(
        self, name: str, host: str, port: int, find: ServerAddressLookup | None = None
    ) -> TcpRelay:
        """Return a `TcpRelay` whose traffic crosses a new emulated network link.

        Unlike a plain `TcpRelay`, it does not count the bytes that it forwards.
        """
        return _EmulatedLinkRelay(self, name, host, port, find)

    def add_link(self, forth: OneWayLink, back: OneWayLink) -> str:
        """Add an emulated network link and return its IP address.

        `forth` and `back` hold the delay and faults for its two directions.
        """
        address = TUN_DEVICE_ADDRESS + 1 + len(self._packet_queues)
        self._packet_queues[address.packed] = (
            _PacketQueue(forth, self._tun_fd),
            _PacketQueue(back, self._tun_fd),
        )
        return str(address)

    async def dial_through_link(self, link: str, server: tuple[str, int]) -> StreamPair:
        """Connect to `server` through the link that has the address `link`."""
        local_socket = await self._take_spare_socket()
        try:
            local_socket.bind((str(TUN_DEVICE_ADDRESS), 0))
            # Remember which server this connection should reach, keyed by the link and
            # the source port. The method `_forward_to_server` accepts the other end of
            # the connection and looks up the server there.
            self._server_by_client_address[link, local_socket.getsockname()[1]] = server
            await asyncio.get_running_loop().sock_connect(
                local_socket, (link, FORWARDING_SERVER_PORT)
            )
            return await asyncio.open_connection(sock=local_socket)
        except BaseException:
            local_socket.close()
            raise

    async def close(self) -> None:
        """Close all connections and destroy the namespace."""
        await self._forwarding_server.stop()
        asyncio.get_running_loop().remove_reader(self._tun_fd)
        for queues in self._packet_queues.values():
            for queue in queues:
                queue.close()
        for fd in (self._tun_fd, *self._spare_socket_fds):
            os.close(fd)
        self._namespace_helper.close()

    async def _take_spare_socket(self) -> socket.socket:
        async with self._socket_refill_lock:
            if not self._spare_socket_fds:
                await asyncio.shield(asyncio.to_thread(self._refill_spare_sockets))
            sock = socket.socket(fileno=self._spare_socket_fds.pop())
        sock.setblocking(False)
        return sock

    def _refill_spare_sockets(self) -> None:
        self._spare_socket_fds += self._namespace_helper.request_sockets()

    async def _forward_to_server(self, far_end: StreamPair) -> None:
        server = self._server_by_client_address.pop(
            far_end[1].get_extra_info("peername"), None
        )
        if server is not None:
            await pipe_both_ways(far_end, await dial(server))

    def _read_packets(self) -> None:
        for _ in range(MAX_PACKETS_PER_READ):
            try:
                packet = os.read(self._tun_fd, MTU_BYTES)
            except BlockingIOError:
                return
            source = packet[12:16]
            link = packet[16:20]
            # 0x45 is the first byte of an IPv4 header without options.
            if packet[0] == 0x45 and (queues := self._packet_queues.get(link)):
                is_reverse = int.from_bytes(packet[22:24]) != FORWARDING_SERVER_PORT
                queues[is_reverse].enqueue(packet[:12] + link + source + packet[20:])


class _EmulatedLinkRelay(TcpRelay):
    def __init__(
        self,
        network: EmulatedNetwork,
        name: str,
        host: str,
        port: int,
        find_server: ServerAddressLookup | None = None,
    ) -> None:
        super().__init__(name, host, port, find_server)
        self._network = network
        self._link_address = network.add_link(self.link_to_server, self.link_to_client)

    async def _relay_connection(
        self, client: StreamPair, server: tuple[str, int]
    ) -> None:
        await pipe_both_ways(
            client, await self._network.dial_through_link(self._link_address, server)
        )


class _NamespaceHelperProcess:
    """A helper process that creates sockets inside the private network namespace.

    A separate process is needed because a multithreaded process cannot enter a user
    namespace. All methods of this class are blocking.
    """

    def __init__(self) -> None:
        self._control_socket, child_socket = socket.socketpair(
            type=socket.SOCK_SEQPACKET
        )
        self._control_socket.settimeout(NAMESPACE_HELPER_TIMEOUT_S)
        with child_socket:
            self._process = subprocess.Popen(
                [*PYTHON_MODULE_COMMAND, __name__],
                stdin=child_socket.fileno(),
                start_new_session=True,
            )

    def request_sockets(self) -> list[int]:
        self._control_socket.send(b"more")
        return self.receive_fds()

    def receive_fds(self) -> list[int]:
        message, fds, _, _ = socket.recv_fds(
            self._control_socket, 1024, SPARE_SOCKETS_PER_REFILL
        )
        if not fds:
            raise OSError(
                message.decode().strip()
                or "the namespace helper process sent no socket"
            )
        for fd in fds:
            os.set_inheritable(fd, False)
        return fds

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self._control_socket.close()


def _enter_namespace() -> int:
    """Enter a new network namespace, create its TUN device, and return the device's
    file descriptor.
    """
    from fcntl import ioctl

    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET) and libc.unshare(CLONE_NEWNET | CLONE_NEWUSER):
        raise OSError(f"no network namespace: {os.strerror(ctypes.get_errno())}")
    tun_fd = os.open("/dev/net/tun", os.O_RDWR)
    ioctl(
        tun_fd, TUNSETIFF, struct.pack("16sH22x", TUN_DEVICE_NAME, IFF_TUN | IFF_NO_PI)
    )
    with socket.socket() as sock:
        for ioctl_code, address in (
            (SIOCSIFADDR, TUN_DEVICE_ADDRESS),
            (SIOCSIFNETMASK, NETMASK),
        ):
            ifreq = struct.pack(
                "16sH2x4s16x", TUN_DEVICE_NAME, socket.AF_INET, address.packed
            )
            ioctl(sock, ioctl_code, ifreq)
        # Enlarging the device's transmit queue needs real root privileges. Inside a
        # user namespace, keep the default length.
        with suppress(PermissionError):
            ioctl(
                sock,
                SIOCSIFTXQLEN,
                struct.pack("16si20x", TUN_DEVICE_NAME, MAX_QUEUED_PACKETS),
            )
        ioctl(sock, SIOCSIFFLAGS, struct.pack("16sH22x", TUN_DEVICE_NAME, IFF_UP))
    # Disable the kernel's TCP metrics cache. Otherwise, measurements such as round-trip
    # times would carry over to new connections after the link's conditions change.
    with suppress(OSError), open("/proc/sys/net/ipv4/tcp_no_metrics_save", "w") as file:
        file.write("1")
    return tun_fd


def _new_socket_for_emulated_link() -> socket.socket:
    sock = socket.socket(proto=socket.IPPROTO_TCP)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, CONGESTION_CONTROL)
    return sock


def _run_namespace_helper(channel: socket.socket) -> None:
    """Main function of the helper process that owns the network namespace.

    It first sends the TUN device and a listening socket to the parent process. It then
    answers each request with a batch of new sockets, until the parent disconnects.
    """
    try:
        tun_fd = _enter_namespace()
        listener = _new_socket_for_emulated_link()
        listener.bind((str(TUN_DEVICE_ADDRESS), FORWARDING_SERVER_PORT))
    except OSError as error:
        channel.send(str(error).encode())
        return
    socket.send_fds(channel, [b" "], [tun_fd, listener.detach()])
    while channel.recv(16):
        sockets = [
            _new_socket_for_emulated_link() for _ in range(SPARE_SOCKETS_PER_REFILL)
        ]
        socket.send_fds(channel, [b" "], [s.fileno() for s in sockets])
        for sock in sockets:
            sock.close()


if __name__ == "__main__":
    with suppress(ConnectionError):
        _run_namespace_helper(socket.socket(fileno=sys.stdin.fileno()))
