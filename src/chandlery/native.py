"""Installs the native executor into the current Python environment.

    python -m chandlery.native

It builds the executor from the source from which chandlery was installed, and downloads
the build tools that the machine lacks. In a clone, `make install` does the same.
"""

import argparse
import shlex
import signal
import subprocess
import sys
from importlib import invalidate_caches
from importlib.util import find_spec

from chandlery.common.install_info import (
    extra_requirements,
    install_command,
    rust_extension_install_hint,
    rust_extension_requirement,
)
from chandlery.toolchain import (
    ToolchainUnavailable,
    find_toolchain,
    provide_toolchain,
    why_download_is_off,
)

DOWNLOADER = "py-rattler"
"""The package that downloads build tools. Only the extra `central` installs it."""


def install_downloader() -> None:
    """Install the package that downloads build tools, if it is missing."""
    offered = extra_requirements("central")
    requirements = [text for text in offered if text.startswith(DOWNLOADER)]
    if requirements and not find_spec("rattler"):
        print(f"installing {DOWNLOADER} to download build tools", flush=True)
        subprocess.run([*install_command(), "--quiet", *requirements], check=True)
        invalidate_caches()


def install_native_executor(source: str) -> None:
    """Build and install the executor. `source` is a requirement for pip."""
    if find_toolchain().problem_by_spec and not why_download_is_off():
        install_downloader()
    toolchain = provide_toolchain()
    print("building the native executor, which takes a few minutes", flush=True)
    command = [*install_command(), source]
    subprocess.run(command, env=toolchain.environment, check=True)


def main() -> int:
    argparse.ArgumentParser(
        prog="python -m chandlery.native",
        description="Build the native executor and install it into this environment.",
    ).parse_args()
    source = rust_extension_requirement()
    if not source:
        hint = rust_extension_install_hint()
        print(f"this installation has no source to build; {hint}", file=sys.stderr)
        return 1
    try:
        install_native_executor(source)
    except ToolchainUnavailable as reason:
        print(f"the native executor cannot be built: {reason}", file=sys.stderr)
        return 1
    except subprocess.CalledProcessError as error:
        return error.returncode  # The installer has printed the cause.
    except OSError as error:
        installer = shlex.join(install_command())
        print(f"`{installer}` did not run: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    return 0


if __name__ == "__main__":
    sys.exit(main())
