"""Runs a command, and restarts it whenever it exits, until SIGTERM.

    python -I -S restart_loop.py MESSAGE COMMAND...

MESSAGE is printed at each exit. A shell loop would not do, because dash drops variables
such as `spring.datasource.url` from the environment.
"""

import signal
import subprocess
import sys
import time

RESTART_DELAY_S = 1.0


def main(message: str, argv: list[str]) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    while True:
        with subprocess.Popen(argv) as process:
            try:
                code = process.wait()
            finally:
                process.terminate()
        shell_code = code if code >= 0 else 128 - code
        print(f"{message} with code {shell_code}", flush=True)
        time.sleep(RESTART_DELAY_S)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
