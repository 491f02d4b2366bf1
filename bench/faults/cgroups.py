"""Drops and counts a component's packets, and counts its fsyncs, in the kernel.

    with Cgroups.with_unique_folder() as cgroups:  # around the target's start and stop
        cgroups.drop_all_packets("node1")
        cgroups.remove_packet_filters()

Supervisors put each component in its own cgroup if CHANDLERY_CGROUP names a cgroup2
folder. All components of a local target communicate over loopback, so a small eBPF
program, assembled here, drops or counts the packets of all sockets in one cgroup. A
partition acts like a pulled cable: nothing is answered or refused. Delay (see
`equipment.LinkRelays`) and IPv6 are not supported.

Tracepoints count every fsync(2) and fdatasync(2) in a cgroup without stopping the
process, which shows whether a server really waits for the disk. Writes with O_SYNC or
O_DSYNC, sync_file_range(2) and msync(2) are not counted.

Both features need root and cgroup2, but no tool or kernel module. `why_no_cgroups` and
`why_no_fsync_counter` report what is missing.

Source: bpf(2); Linux Documentation/bpf/standardization/instruction-set.rst and
include/uapi/linux/bpf.h (numbers of commands, helpers, program and attach types);
perf_event_open(2), PERF_TYPE_TRACEPOINT with PERF_FLAG_PID_CGROUP; tracefs.
"""

import ctypes
import errno
import os
import platform
import secrets
import socket
import struct
import subprocess
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from pathlib import Path
from typing import Any

from chandlery.bench.errors import BenchError
from chandlery.bench.machine.cgroups import find_mounted_hierarchy
from chandlery.bench.machine.cleanup import (
    temporary_cgroup,
)
from chandlery.common.processes.children import CGROUP_ENV_VAR

SYS_BPF = {"x86_64": 321, "aarch64": 280}.get(platform.machine())
MAP_CREATE = 0
MAP_LOOKUP = 1
PROG_LOAD = 5
PROG_ATTACH = 8
PROG_DETACH = 9
MAP_TYPE_ARRAY = 2
PROG_TYPE_CGROUP_SKB = 8
# BPF_F_ALLOW_MULTI: a cgroup may have several programs, and a packet must pass them
# all.
BPF_ALLOW_MULTI_FLAG = 2
BPF_ATTRIBUTE_BYTES = 128
BPF_PROGRAM_LICENCE = b"Apache-2.0"
PORTS_PER_FILTER_MAX = 64

# Byte offsets of the ports in an IPv4 packet without IP options, as used on loopback.
SOURCE_PORT_OFFSET = 20
DESTINATION_PORT_OFFSET = 22
BPF_HELPER_MAP_LOOKUP = 1
BPF_HELPER_RANDOM = 7
BPF_HELPER_LOAD_BYTES = 26
R0 = 0
R1 = 1
R2 = 2
R3 = 3
R4 = 4
R6 = 6
R7 = 7
FRAME_POINTER = 10


SYS_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}.get(platform.machine())
PERF_EVENT_TYPE_TRACEPOINT = 2
FLAG_PID_CGROUP = 4
FLAG_CLOEXEC = 8
PERF_ATTRIBUTE_BYTES = 112
FSYNC_SYSCALLS = ("fsync", "fdatasync")
TRACEFS_MOUNT = Path("/sys/kernel/tracing")
# A shell script that reads tracepoint ids when tracefs is not mounted. It mounts
# tracefs, and is run in a private mount namespace.
TRACEPOINT_LOOKUP_SCRIPT = (
    'mount -t tracefs none "$0" && cd "$0/events/syscalls" && cat {}'
)
TRACEPOINT_LOOKUP_TIMEOUT_S = 10


class PacketDirection(IntEnum):
    """Whether a component receives or sends a packet. The values are the eBPF attach
    types for cgroup ingress and egress.
    """

    IN = 0
    OUT = 1


BOTH_DIRECTIONS = (PacketDirection.IN, PacketDirection.OUT)


class BpfError(OSError):
    """The kernel rejected an eBPF operation. The message gives the reason."""


def _encode_bpf_instruction(
    code: int, target: int = 0, source: int = 0, offset: int = 0, value: int = 0
) -> bytes:
    return struct.pack("<BBhi", code, target | source << 4, offset, value)


def _bpf_move_immediate(target: int, value: int) -> bytes:
    return _encode_bpf_instruction(0xB7, target, value=value)


def _bpf_move_register(target: int, source: int) -> bytes:
    return _encode_bpf_instruction(0xBF, target, source)


def _bpf_add_immediate(target: int, value: int) -> bytes:
    return _encode_bpf_instruction(0x07, target, value=value)


def _bpf_call_helper(helper: int) -> bytes:
    return _encode_bpf_instruction(0x85, value=helper)


BPF_EXIT_INSTRUCTION = _encode_bpf_instruction(0x95)
DROP_PACKET = _bpf_move_immediate(R0, 0) + BPF_EXIT_INSTRUCTION
PASS_PACKET = _bpf_move_immediate(R0, 1) + BPF_EXIT_INSTRUCTION
INSTRUCTION_BYTES = 8  # bytes per eBPF instruction


def packet_drop_program(
    share: float = 1.0, ports: Sequence[int] = (), at: int = 0
) -> bytes:
    """Return an eBPF program that drops a fraction of the packets. With `ports`, it
    affects only packets that have one of those ports at byte offset `at`.
    """
    if len(ports) > PORTS_PER_FILTER_MAX:
        raise ValueError(f"at most {PORTS_PER_FILTER_MAX} ports in one filter")
    drop_code = DROP_PACKET
    if share < 1.0:
        limit = int(share * 2**32)
        limit = limit - 2**32 if limit >= 2**31 else limit
        # Drop the packet if a random 32-bit number is below `limit`; otherwise let it
        # pass.
        drop_code = _bpf_call_helper(BPF_HELPER_RANDOM) + _encode_bpf_instruction(
            0xA6, R0, offset=2, value=limit
        )
        drop_code += PASS_PACKET + DROP_PACKET
    if not ports:
        return drop_code
    return _port_match_instructions(ports, at) + PASS_PACKET + drop_code


def _port_match_instructions(ports: Sequence[int], port_offset: int) -> bytes:
    """Return eBPF code that compares a packet's port with `ports`. On a match, the
    program jumps over the two instructions that follow this code.
    """
    load = (
        _bpf_move_immediate(R2, port_offset)
        + _bpf_move_register(R3, FRAME_POINTER)
        + _bpf_add_immediate(R3, -8)
        + _bpf_move_immediate(R4, 2)
        + _bpf_call_helper(BPF_HELPER_LOAD_BYTES)
        # If the port could not be copied from the packet, jump past the port
        # comparisons.
        + _encode_bpf_instruction(0x55, R0, offset=1 + len(ports))
        + _encode_bpf_instruction(0x69, R7, FRAME_POINTER, -8)
    )
    compare = b"".join(
        _encode_bpf_instruction(
            0x15, R7, offset=len(ports) - number + 1, value=socket.htons(port)
        )
        for number, port in enumerate(ports)
    )
    return load + compare


def byte_counting_program(counter: int) -> bytes:
    """Return an eBPF program that adds each packet's length to a counter map."""
    return (
        # Load the packet length, which is the first field of `struct __sk_buff`.
        _encode_bpf_instruction(0x61, R6, R1)
        + _encode_bpf_instruction(0x62, FRAME_POINTER, offset=-4)
        + _bpf_move_register(R2, FRAME_POINTER)
        + _bpf_add_immediate(R2, -4)
        + _encode_bpf_instruction(0x18, R1, 1, value=counter)
        + _encode_bpf_instruction(0)
        + _bpf_call_helper(BPF_HELPER_MAP_LOOKUP)
        + _encode_bpf_instruction(0x15, R0, offset=1)
        + _encode_bpf_instruction(0xDB, R0, R6)
        + PASS_PACKET
    )


def load_bpf_program(program: bytes) -> int:
    """Load an eBPF program into the kernel, and return its file descriptor."""
    code = ctypes.create_string_buffer(program, len(program))
    licence = ctypes.create_string_buffer(BPF_PROGRAM_LICENCE)
    log = ctypes.create_string_buffer(1 << 16)
    return _bpf_syscall(
        PROG_LOAD,
        struct.pack(
            "<IIQQIIQI",
            PROG_TYPE_CGROUP_SKB,
            len(program) // INSTRUCTION_BYTES,
            ctypes.addressof(code),
            ctypes.addressof(licence),
            1,
            len(log),
            ctypes.addressof(log),
            0,
        ),
        log,
    )


def make_bpf_counter() -> int:
    """Create an eBPF map with one 64-bit counter, and return its descriptor."""
    return _bpf_syscall(MAP_CREATE, struct.pack("<IIII", MAP_TYPE_ARRAY, 4, 8, 1))


def read_bpf_counter(counter: int) -> int:
    """Return the value of a counter that `make_bpf_counter` created."""
    key = ctypes.create_string_buffer(4)
    value = ctypes.create_string_buffer(8)
    pointers = (ctypes.addressof(key), ctypes.addressof(value))
    _bpf_syscall(MAP_LOOKUP, struct.pack("<IIQQQ", counter, 0, *pointers, 0))
    return int(struct.unpack("<Q", value.raw)[0])


def attach_program(cgroup: int, program: int, way: PacketDirection) -> None:
    """Attach an eBPF program to a cgroup. Both are given as file descriptors."""
    _bpf_syscall(
        PROG_ATTACH, struct.pack("<IIII", cgroup, program, way, BPF_ALLOW_MULTI_FLAG)
    )


def detach_program(cgroup: int, program: int, way: PacketDirection) -> None:
    """Detach an eBPF program from a cgroup."""
    _bpf_syscall(PROG_DETACH, struct.pack("<IIII", cgroup, program, way, 0))


def _bpf_syscall(
    command: int,
    attributes: bytes,
    log: ctypes.Array[ctypes.c_char] | None = None,
) -> int:
    if SYS_BPF is None:
        raise BpfError(errno.ENOSYS, f"no bpf(2) known for {platform.machine()}")
    padded = attributes.ljust(BPF_ATTRIBUTE_BYTES, b"\0")
    buffer = ctypes.create_string_buffer(padded, BPF_ATTRIBUTE_BYTES)
    result, error_code = _syscall(SYS_BPF, command, buffer, BPF_ATTRIBUTE_BYTES)
    if result < 0:
        verifier_log = (
            log.value.decode(errors="replace").strip() if log is not None else ""
        )
        raise BpfError(
            error_code, f"bpf: {os.strerror(error_code)}. {verifier_log}".strip()
        )
    return result


def _syscall(number: int | None, *arguments: Any) -> tuple[int, int]:
    """Make a system call and return its result and errno."""
    libc = ctypes.CDLL(None, use_errno=True)
    return int(libc.syscall(number, *arguments)), ctypes.get_errno()


# Components


@dataclass(frozen=True, slots=True)
class _AttachedProgram:
    """One filter program on one cgroup, with its open descriptors."""

    cgroup_fd: int
    program_fd: int
    direction: PacketDirection

    def remove(self) -> None:
        try:
            detach_program(self.cgroup_fd, self.program_fd, self.direction)
        except BpfError as error:
            # The kernel has already detached the programs of a deleted cgroup.
            if error.errno != errno.ENOENT:
                raise
        finally:
            os.close(self.program_fd)


class Cgroups:
    """A cgroup2 folder with one cgroup per component of a target.

    Use `with Cgroups.with_unique_folder() as cgroups:` around the target's start and
    stop. Inside the block, CHANDLERY_CGROUP passes the folder to the target's
    supervisor.
    """

    injection_method = "kernel"

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._cgroup_fds: dict[str, int] = {}
        self._packet_filters: list[_AttachedProgram] = []
        self._sent_byte_counters: dict[str, tuple[int, _AttachedProgram]] = {}
        self._packet_filter_scopes: list[Cgroups] = []
        self._exit_stack = ExitStack()

    @classmethod
    def with_unique_folder(cls, parent: Path | None = None) -> Cgroups:
        """Return an instance for a new, uniquely named cgroup2 folder, by default below
        this process's cgroup. Raises BenchError if this machine does not support cgroup
        packet filters.
        """
        reason = why_no_cgroups()
        if reason is not None:
            raise BenchError(reason)
        root = parent or _own_cgroup2()
        assert root is not None
        return cls(root / f"chandlery-{secrets.token_hex(4)}")

    def __enter__(self) -> Cgroups:
        self._exit_stack.enter_context(temporary_cgroup(self.folder))
        os.environ[CGROUP_ENV_VAR] = str(self.folder)
        return self

    def __exit__(self, *_: object) -> None:
        # Targets that run side by side may stop in any order.
        if os.environ.get(CGROUP_ENV_VAR) == str(self.folder):
            del os.environ[CGROUP_ENV_VAR]
        with self._exit_stack:
            self.close()

    def copy_with_separate_filters(self) -> Cgroups:
        """Return a view of the same cgroups whose filters can be removed separately.
        It is closed together with this object at the latest.
        """
        self._packet_filter_scopes.append(Cgroups(self.folder))
        return self._packet_filter_scopes[-1]

    def close(self) -> None:
        """Undo every partition, stop counting, close all descriptors."""
        while self._packet_filter_scopes:
            self._packet_filter_scopes.pop().close()
        self.remove_packet_filters()
        for counter, attached in self._sent_byte_counters.values():
            attached.remove()
            os.close(counter)
        self._sent_byte_counters.clear()
        for descriptor in self._cgroup_fds.values():
            os.close(descriptor)
        self._cgroup_fds.clear()

    def component_cgroup_path(self, component: str) -> Path:
        """Return a component's cgroup, or raise BenchError if it has none."""
        path = self.folder / component
        if not path.is_dir():
            raise BenchError(
                f"component '{component}' has no cgroup: was its supervisor started "
                f"while {CGROUP_ENV_VAR} was set?"
            )
        return path

    def drop_all_packets(
        self, component: str, ways: Iterable[PacketDirection] = BOTH_DIRECTIONS
    ) -> None:
        """Drop all packets of a component in the directions `ways`, by default both."""
        for direction in ways:
            self._attach_filter(component, direction, packet_drop_program())

    def inject_packet_loss(self, component: str, share: float) -> None:
        """Drop a random fraction `share` of the packets that a component receives."""
        self._attach_filter(component, PacketDirection.IN, packet_drop_program(share))

    def block_ports(self, component: str, ports: Sequence[int]) -> None:
        """Drop a component's packets to and from the given remote ports."""
        self._attach_filter(
            component,
            PacketDirection.OUT,
            packet_drop_program(1.0, ports, DESTINATION_PORT_OFFSET),
        )
        self._attach_filter(
            component,
            PacketDirection.IN,
            packet_drop_program(1.0, ports, SOURCE_PORT_OFFSET),
        )

    def remove_packet_filters(self) -> None:
        """Remove all filters."""
        while self._packet_filters:
            self._packet_filters.pop().remove()

    def start_counting_sent_bytes(self, components: Iterable[str]) -> None:
        """Start counting the bytes that these components send."""
        for component in components:
            if component not in self._sent_byte_counters:
                counter = make_bpf_counter()
                attached = self._attach_bpf_program(
                    component, PacketDirection.OUT, byte_counting_program(counter)
                )
                self._sent_byte_counters[component] = (counter, attached)

    def sent_bytes(self) -> dict[str, int]:
        """Return the bytes, including headers, that each component has sent since the
        `start_counting_sent_bytes` method was called.
        """
        return {
            name: read_bpf_counter(counter)
            for name, (counter, _) in self._sent_byte_counters.items()
        }

    def _attach_filter(
        self, component: str, direction: PacketDirection, program: bytes
    ) -> None:
        self._packet_filters.append(
            self._attach_bpf_program(component, direction, program)
        )

    def _attach_bpf_program(
        self, component: str, direction: PacketDirection, program: bytes
    ) -> _AttachedProgram:
        if component not in self._cgroup_fds:
            path = self.component_cgroup_path(component)
            self._cgroup_fds[component] = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        program_fd = load_bpf_program(program)
        attach_program(self._cgroup_fds[component], program_fd, direction)
        return _AttachedProgram(self._cgroup_fds[component], program_fd, direction)


def why_no_cgroups() -> str | None:
    """Return why cgroup filters are unavailable, or None if they are available."""
    if os.geteuid() != 0:
        return "cutting links in the kernel needs root"
    root = _own_cgroup2()
    if root is None:
        return "no cgroup2 file system is mounted here"
    if not os.access(root, os.W_OK):
        return f"the cgroup2 file system at {root} is read-only"
    try:
        os.close(load_bpf_program(packet_drop_program()))
    except BpfError as refusal:
        return f"the kernel takes no packet filters: {refusal}"
    return None


def _own_cgroup2() -> Path | None:
    """Return this process's cgroup2 folder, or None. Components in cgroups below it
    stay within the limits of this process's container or service, and stop with it.
    """
    if (hierarchy := find_mounted_hierarchy()) is None:
        return None
    try:
        folder = hierarchy.cgroup_of(os.getpid())
    except OSError:
        return None
    # A container may see a path of its host, which its own mount does not have.
    return folder if (folder / "cgroup.procs").exists() else hierarchy.mount_point


# Counting fsyncs


class FsyncCounter:
    """A counter of each component's fsync calls, active until `close`."""

    def __init__(self, cgroups: Mapping[str, Path]) -> None:
        """Start counting. `cgroups` maps component names to their cgroup2 folders. Call
        `why_no_fsync_counter` first to check for support. Raises OSError if the kernel
        refuses.
        """
        self._perf_counter_fds: dict[str, list[int]] = {}
        try:
            for name, path in cgroups.items():
                self._perf_counter_fds[name] = []
                self._open_perf_counters(name, path)
        except OSError:
            self.close()
            raise

    def read(self) -> dict[str, int]:
        """Return the number of fsync calls so far, by component."""
        return {
            name: sum(
                struct.unpack("<Q", os.read(counter, 8))[0] for counter in counters
            )
            for name, counters in self._perf_counter_fds.items()
        }

    def close(self) -> None:
        """Stop counting."""
        for counters in self._perf_counter_fds.values():
            for counter in counters:
                os.close(counter)
        self._perf_counter_fds.clear()

    def _open_perf_counters(self, name: str, path: Path) -> None:
        cgroup = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for tracepoint in _fsync_tracepoint_ids():
                # A perf counter for a cgroup covers one CPU, so open one for each CPU.
                for cpu in range(os.cpu_count() or 1):
                    self._perf_counter_fds[name].append(
                        _open_tracepoint_counter(tracepoint, cgroup, cpu)
                    )
        finally:
            os.close(cgroup)


def why_no_fsync_counter() -> str | None:
    """Return why fsyncs cannot be counted on this machine, or None if they can."""
    reason = why_no_cgroups()
    if reason is not None:
        return f"counting fsyncs takes cgroups: {reason}"
    if SYS_PERF_EVENT_OPEN is None:
        return f"no perf_event_open(2) known for {platform.machine()}"
    try:
        tracepoints = _fsync_tracepoint_ids()
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        return f"the kernel's tracepoints cannot be read: {error}"
    return (
        None
        if len(tracepoints) == len(FSYNC_SYSCALLS)
        else "the kernel traces no system calls"
    )


@cache
def _fsync_tracepoint_ids() -> tuple[int, ...]:
    """Return the kernel's tracepoint ids for entering fsync and fdatasync."""
    files = [f"sys_enter_{call}/id" for call in FSYNC_SYSCALLS]
    events = TRACEFS_MOUNT / "events" / "syscalls"
    if events.is_dir():
        return tuple(int((events / name).read_text()) for name in files)
    with tempfile.TemporaryDirectory(prefix="chandlery-trace-") as folder:
        script = TRACEPOINT_LOOKUP_SCRIPT.format(" ".join(files))
        completed = subprocess.run(
            ["unshare", "--mount", "sh", "-c", script, folder],
            capture_output=True,
            text=True,
            timeout=TRACEPOINT_LOOKUP_TIMEOUT_S,
            check=True,
        )
    return tuple(int(word) for word in completed.stdout.split())


def _open_tracepoint_counter(tracepoint: int, cgroup: int, cpu: int) -> int:
    attributes = struct.pack(
        "<IIQQQQQ",
        PERF_EVENT_TYPE_TRACEPOINT,
        PERF_ATTRIBUTE_BYTES,
        tracepoint,
        0,
        0,
        0,
        0,
    ).ljust(PERF_ATTRIBUTE_BYTES, b"\0")
    buffer = ctypes.create_string_buffer(attributes, PERF_ATTRIBUTE_BYTES)
    flags = FLAG_PID_CGROUP | FLAG_CLOEXEC
    fd, error_code = _syscall(SYS_PERF_EVENT_OPEN, buffer, cgroup, cpu, -1, flags)
    if fd < 0:
        raise OSError(error_code, f"perf_event_open: {os.strerror(error_code)}")
    return fd
