"""Validates and formats the URLs and hosts that users type."""

import ipaddress
import re
from urllib.parse import urlsplit

from chandlery.common.documents import UnreadableInputError

NODE_URL_ENV_VAR = "CHANDLERY_ENDPOINT"
"""Name of the environment variable that holds the default node URL for CLI commands.

For a URL with a password, the variable is safer than a command-line argument. Other
users of the machine can see command lines, but not environment variables.
"""
LOOPBACK_IP_BY_WILDCARD_HOST = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}
"""Maps each wildcard listen address to the loopback address that reaches it."""
NO_PROXY_KWARGS = {"proxies": {"no_proxy": "127.0.0.1,localhost"}}
"""Keyword arguments that make a client based on `requests` bypass proxies for
localhost.
"""
# These top-level domains are reserved for private use (RFC 6761, RFC 6762, and ICANN's
# `.internal`).
_PRIVATE_DOMAIN_SUFFIXES = (".localhost", ".local", ".internal")
_HOST_PORT_REGEX = r"(?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::[0-9]{1,5})?"
_SCHEMELESS_URL_PATTERN = re.compile(rf"(?:[^\s/?#@]*@)?{_HOST_PORT_REGEX}(?:[/?]\S*)?")
# Matches a plain host name with an optional port. Error messages may quote user input
# that matches this pattern, because such input is unlikely to be a password.
_PLAIN_HOST_PATTERN = re.compile(
    r"(?:localhost|[\w-]+(?:\.[\w-]+)+|[\w-]+(?=:\d))(?::\d{1,5})?"
)


def parse_endpoint_url(text: str) -> str:
    """Validate and normalize a node URL typed by a user.

    Raises UnreadableInputError if the URL is invalid. The error message suggests a
    valid URL, leaving out any user name, password and path.
    """
    text = text.strip()
    scheme, separator, remainder = text.partition("://")
    if (
        separator
        and scheme.lower() in ("http", "https")
        and _is_schemeless_url(remainder)
    ):
        return f"{scheme.lower()}://{remainder}"
    authority = remainder if separator else text
    example = (
        authority
        if _PLAIN_HOST_PATTERN.fullmatch(authority) and _is_schemeless_url(authority)
        else "HOST:PORT"
    )
    hint = (
        "; the user and password before the @ must be percent-encoded"
        if "@" in text
        else ""
    )
    raise UnreadableInputError(
        f"invalid endpoint: use a URL like http://{example}{hint}"
    )


def parse_advertised_host(text: str) -> str:
    """Validate the host name or IP address at which clients reach a server. Raises
    UnreadableInputError.
    """
    host = text.strip().removeprefix("[").removesuffix("]")
    try:
        is_host = not ipaddress.ip_address(host).is_unspecified
    except ValueError:
        is_host = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}", host) is not None
    if not is_host:
        raise UnreadableInputError(
            "--host: give the host name or IP address that clients use, without a port"
        )
    return host


def format_host_port(host: str, port: int) -> str:
    """Format HOST:PORT as in a URL, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def local_url(host: str, port: int) -> str:
    """Return the URL at which local clients reach a server bound to host:port."""
    return (
        f"http://{format_host_port(LOOPBACK_IP_BY_WILDCARD_HOST.get(host, host), port)}"
    )


def _is_schemeless_url(text: str) -> bool:
    """Return True if `text` has the form [USER[:PASSWORD]@]HOST[:PORT][/PATH]."""
    try:
        port = urlsplit(f"//{text}").port
    except ValueError:
        return False
    return _SCHEMELESS_URL_PATTERN.fullmatch(text) is not None and port != 0


def is_private_host(url: str) -> bool:
    """Return True if the URL's host is this machine, a private address, or a name on a
    private network (such as a container name).
    """
    host = (urlsplit(url).hostname or "").rstrip(".")
    try:
        return not ipaddress.ip_address(host.partition("%")[0]).is_global
    except ValueError:
        return "." not in host or host.endswith(_PRIVATE_DOMAIN_SUFFIXES)
