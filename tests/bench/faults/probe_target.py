"""A supervised target with one tiny server, which reports the faults that it feels.

Run as `python -m tests.bench.faults.probe_target FOLDER PORT`. The server answers each
UDP datagram, and also listens on the TCP port of the same number.
"""

import asyncio
import sys
from pathlib import Path

from chandlery.common.processes.children import Command, ProcessManager
from chandlery.common.processes.component import Component, ImmediatelyReadyServer
from chandlery.common.processes.control import CONTROL_SOCKET_FILE
from chandlery.common.processes.meter import ResourceMeter
from chandlery.common.processes.supervisor import AlwaysRestart, ComponentSupervisor

SERVER = """
import _socket as socket, os, sys, time
disk, address = sys.argv[1], ("127.0.0.1", int(sys.argv[2]))
listener = socket.socket()
listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
listener.bind(address)
listener.listen()
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(address)
folder = os.open(disk, os.O_RDONLY)
while True:
    request, client = server.recvfrom(99)
    felt = ["clock-offset"] * (time.time() - time.monotonic() > float(request) + 30)
    felt += ["disk-full"] * (os.statvfs(disk).f_bavail == 0)
    try:
        os.fsync(folder)
    except OSError:
        felt.append("fsync-error")
    try:
        server.sendto(" ".join(felt).encode(), client)
    except OSError:
        pass
"""


async def supervise(folder: Path, port: str) -> None:
    argv = (sys.executable, "-S", "-c", SERVER, str(folder / "disk"), port)
    meter = ResourceMeter(str(folder))
    supervisor = ComponentSupervisor(
        ProcessManager(meter.on_process_exit), meter, AlwaysRestart()
    )
    program = ImmediatelyReadyServer(
        "server", Command(argv, log_path=folder / "server.log")
    )
    supervisor.register(Component("server", "server", [program]))
    await supervisor.supervise(folder / CONTROL_SOCKET_FILE, lambda: print(flush=True))


if __name__ == "__main__":
    asyncio.run(supervise(Path(sys.argv[1]), sys.argv[2]))
