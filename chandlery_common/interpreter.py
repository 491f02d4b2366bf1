"""Detects whether this Python was built with profile-guided optimization (PGO).

`tools/choose_python.py` runs this file before anything is installed, so it may import
only the standard library.
"""

import sysconfig

PGO_FLAGS = ("--enable-optimizations", "-fprofile-use", "-fprofile-instr-use")


def is_optimized() -> bool:
    """Return whether the running interpreter is an optimized build."""
    config_var = sysconfig.get_config_var
    if config_var("Py_DEBUG"):
        return False
    # Debian and Ubuntu build their `python3` with PGO, but ship the settings of their
    # shared library, which is built without it. Only they add this install scheme.
    if "deb_system" in sysconfig.get_scheme_names():
        return True
    flags = f"{config_var('CONFIG_ARGS')} {config_var('PY_CORE_CFLAGS')}"
    return any(flag in flags for flag in PGO_FLAGS)
