"""Collects the certificate authorities (CAs) that pip and conda are told to trust.

py-rattler reads only SSL_CERT_FILE and SSL_CERT_DIR, so the installer joins all CAs
into one file. A setting that turns verification off is not followed.

Source: pip's pip/_internal/configuration.py, and SEARCH_PATH in conda's
conda/base/constants.py.
"""

import configparser
import os
import re
import ssl
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import yaml

CA_VARIABLES = (
    "SSL_CERT_FILE",
    "PIP_CERT",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "CONDA_SSL_VERIFY",
    "MAMBA_SSL_VERIFY",
)
SWITCH_VALUES = ("", "true", "yes", "on", "1", "false", "no", "off", "0", "truststore")
"""The values of conda's `ssl_verify` that are not paths."""
SYSTEM_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
)
"""The system's CAs on Debian, Red Hat and SUSE. Not every Python knows these paths."""
CERTIFICATE_PATTERN = re.compile(
    rb"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----"
)
CERTIFICATE_REMEDY = (
    "set SSL_CERT_FILE to a PEM file with the CA certificate of your company or proxy "
    "(pip's `cert` and conda's `ssl_verify` work too)"
)

Warn = Callable[[str], None]


def collect_authorities(warn: Warn) -> bytes:
    """Return the configured CAs together with the system's, in PEM format, or nothing
    if none is configured. `warn` gets a line for each setting that cannot be used.
    """
    certificates = []
    for setting, value in _read_settings(warn).items():
        if value.lower() in SWITCH_VALUES:
            continue
        path = Path(os.path.expanduser(os.path.expandvars(value)))
        certificates += _read_certificates(path, setting, warn)
    # As in OpenSSL, SSL_CERT_FILE replaces the system's file.
    if certificates and not os.environ.get("SSL_CERT_FILE"):
        for bundle in (ssl.get_default_verify_paths().openssl_cafile, *SYSTEM_BUNDLES):
            if os.access(bundle, os.R_OK):
                certificates += _read_certificates(Path(bundle), "the system", warn)
    return b"".join(pem + b"\n" for pem in dict.fromkeys(certificates))


def _read_certificates(path: Path, setting: str, warn: Warn) -> list[bytes]:
    """Read a file, or each file of a directory. Some of those may be only for root."""
    found: list[bytes] = []
    try:
        if path.is_dir():
            for file in filter(os.path.isfile, sorted(path.iterdir())):
                found += _read_certificates(file, setting, warn)
        else:
            found = CERTIFICATE_PATTERN.findall(path.read_bytes())
    except OSError as error:
        warn(f"{setting} names {path}, which cannot be read: {error.strerror}")
        return []
    if not found:
        warn(f"{setting} names {path}, which has no certificate in PEM format")
    return found


def _read_settings(warn: Warn) -> dict[str, str]:
    """Return each setting's value, by a name that says where to change it."""
    settings = {name: os.environ.get(name, "") for name in CA_VARIABLES}
    for files, read in ((_pip_files(), _read_pip), (_conda_files(), _read_conda)):
        for file in filter(os.path.isfile, files):
            try:
                settings |= read(file)
            except (OSError, ValueError, configparser.Error, yaml.YAMLError) as error:
                # A parser's message quotes the file, which may hold passwords.
                warn(f"{file} cannot be read ({type(error).__name__})")
    return settings


def _read_pip(file: Path) -> dict[str, str]:
    config = configparser.RawConfigParser()
    config.read_string(file.read_text())
    return {
        f"[{section}] cert in {file}": config.get(section, "cert", fallback="")
        for section in ("global", "install", "download")
    }


def _read_conda(file: Path) -> dict[str, str]:
    config = yaml.safe_load(file.read_text())
    if not isinstance(config, dict):
        return {}
    return {
        f"{key} in {file}": str(config.get(key) or "")
        for key in ("ssl_verify", "verify_ssl")
    }


def _pip_files() -> Iterator[Path]:
    if os.environ.get("PIP_CONFIG_FILE") == os.devnull:
        return
    for folder in (os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(os.pathsep):
        yield from _expand(f"{folder}/pip/pip.conf")
    yield Path(sys.prefix, "pip.conf")
    yield from _expand("/etc/pip.conf", "~/.pip/pip.conf", "~/.config/pip/pip.conf")
    yield from _expand("$XDG_CONFIG_HOME/pip/pip.conf")
    if chosen := os.environ.get("PIP_CONFIG_FILE"):
        yield Path(chosen)


def _conda_files() -> Iterator[Path]:
    folders = _expand(
        "/etc/conda",
        "/var/lib/conda",
        "$CONDA_ROOT",
        "$MAMBA_ROOT_PREFIX",
        "$XDG_CONFIG_HOME/conda",
        "~/.config/conda",
        "~/.conda",
        "$CONDA_PREFIX",
    )
    # conda sets CONDA_ROOT only for itself, but its shell setup exports ROOT/bin/conda.
    folders += [program.parent.parent for program in _expand("$CONDA_EXE")]
    for folder in folders:
        yield from (folder / ".condarc", folder / "condarc")
        if os.path.isdir(folder / "condarc.d"):
            yield from sorted(folder.glob("condarc.d/*.y*ml"))
    yield from _expand("~/.condarc", "~/.mambarc")
    if chosen := os.environ.get("CONDARC"):
        yield Path(chosen)


def _expand(*templates: str) -> list[Path]:
    """Return the paths, without those that begin with an unset variable."""
    paths = (os.path.expanduser(os.path.expandvars(text)) for text in templates)
    return [Path(path) for path in paths if os.path.isabs(path)]
