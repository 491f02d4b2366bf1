"""Installs the native executor into the current Python environment.

    python -m chandlery.native

It builds the executor from the source from which chandlery was installed. In a clone,
`make install` does the same.
"""

import argparse
import shlex
import signal
import subprocess
import sys

from chandlery.common.install_info import (
    install_command,
    rust_extension_install_hint,
    rust_extension_requirement,
)
from chandlery.toolchain import ToolchainUnavailable, require_toolchain


def install_native_executor(source: str) -> None:
    """Build and install the executor. `source` is a requirement for pip."""
    toolchain = require_toolchain()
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
