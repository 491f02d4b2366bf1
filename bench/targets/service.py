"""Connects to a user's service that is already running: `--target service=URL`."""

from pathlib import Path
from shutil import rmtree
from tempfile import mkdtemp

from chandlery.bench.results.descriptor import Endpoint, TargetDescriptor
from chandlery.bench.targets.launch import RunningTarget, accepts_connection
from chandlery.bench.targets.processes import TargetError
from chandlery.bench.targets.spec import TargetSpec, explain_incompatible_targets
from chandlery.common.redaction import redact_url

SERVICE_DURABILITY_TEXT = (
    "acknowledged means that the service returned a 2xx status; what it has "
    "stored by then is a matter of the service"
)


class RemoteService:
    """A service by URL, which the benchmark neither starts nor stops."""

    def __init__(self, spec: TargetSpec) -> None:
        self._spec = spec
        self._folder = Path(mkdtemp(prefix="chandlery-remote-"))

    async def start(self) -> RunningTarget:
        """Check that every URL accepts connections. Raises TargetError."""
        for error in explain_incompatible_targets([self._spec]):
            raise TargetError(error)
        urls = [url.rstrip("/") for url in self._spec.remote_location.split(",")]
        for url in urls:
            if not await accepts_connection(url):
                raise TargetError(
                    f"{redact_url(url)} accepts no connection; is the service running?"
                )
        descriptor = TargetDescriptor(
            world="central",
            rung="by URL",
            endpoints=tuple(
                Endpoint(url, "http", f"server{number}")
                for number, url in enumerate(urls, start=1)
            ),
            control=None,
            components=(),
            links=(),
            chain=None,
            durability=SERVICE_DURABILITY_TEXT,
            software={},
        )
        return RunningTarget(
            self._spec.name, descriptor, self._folder, is_external=True
        )

    async def stop(self) -> None:
        """Delete the local temporary files. The service keeps running."""
        rmtree(self._folder, ignore_errors=True)
