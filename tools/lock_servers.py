"""Locks the newest conda-forge builds of the server programs.

    python -m tools.lock_servers [PLATFORM...]

It writes central_baseline/servers/builds.lock, for the platforms that the file already
has and for those that are named, such as linux-aarch64.
"""

import asyncio
import json
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path

from chandlery.central_baseline.servers.binaries import SERVER_PROGRAMS
from chandlery.central_baseline.servers.builds import LOCK_FILE
from chandlery.central_baseline.servers.installer import resolve
from chandlery.common.documents import read_toml


async def lock_text(platforms: list[str], index_cache: Path) -> str:
    specs = [spec for program in SERVER_PROGRAMS for spec in program.conda_specs]
    lines = ["# `python -m tools.lock_servers` generates this TOML file."]
    for platform in platforms:
        lines += ["", f"[{platform}]"]
        for spec in specs:
            lines.append(f'"{spec}" = [')
            for package in await resolve(spec, platform, index_cache):
                fields = asdict(package).items()
                row = ", ".join(f"{key} = {json.dumps(value)}" for key, value in fields)
                lines.append(f"  {{ {row} }},")
            lines.append("]")
    return "\n".join(lines) + "\n"


def main() -> None:
    platforms = sorted({*read_toml(LOCK_FILE), *sys.argv[1:]})
    with tempfile.TemporaryDirectory() as folder:
        LOCK_FILE.write_text(asyncio.run(lock_text(platforms, Path(folder))))


if __name__ == "__main__":
    main()
