"""Tests of the detection of optimized Python builds."""

import sysconfig

import pytest

from chandlery.common.install_info import is_python_optimized


@pytest.mark.parametrize(
    ("settings", "scheme", "expected"),
    [
        ({"CONFIG_ARGS": "'--enable-shared'", "PY_CORE_CFLAGS": "-O3"}, "venv", False),
        ({"CONFIG_ARGS": "'--enable-optimizations' '--with-lto'"}, "venv", True),
        ({"PY_CORE_CFLAGS": "-O2 -fprofile-use"}, "venv", True),
        ({"CONFIG_ARGS": "'--enable-shared'"}, "deb_system", True),
        ({"Py_DEBUG": 1}, "deb_system", False),
    ],
    ids=["pyenv", "configured", "compiler flag", "Debian", "Debian's debug build"],
)
def test_optimized_python_build_is_detected_from_its_sysconfig_settings(
    monkeypatch, settings, scheme, expected
):
    monkeypatch.setattr(sysconfig, "get_config_var", settings.get)
    monkeypatch.setattr(sysconfig, "get_scheme_names", lambda: (scheme,))
    assert is_python_optimized() is expected
