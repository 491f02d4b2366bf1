"""The cache servers: nginx as a CDN edge cache, and Valkey as the web servers' cache.

nginx fetches each static file from the origin server at most once a minute. If the
origin server fails, nginx serves stale copies for as long as their Cache-Control header
allows. The catalogue is cached for as long as the origin's headers allow. Other API
requests are forwarded uncached, and no request is retried. The X-Cache-Status response
header shows whether the cache was used. In front of a user's service, nginx forwards
every path and WebSockets, and caches only the responses whose headers allow it. The
response to a request with a cookie is stored only if it says `public`.

nginx refreshes a file or the catalogue with one request at a time. The origin's
`stale-while-revalidate` lets it serve other visitors meanwhile. After a failed refresh,
a circuit breaker makes further ones fail at once, so that `stale-if-error` applies
without a wait, and lets one request through per CATALOGUE_RETRY_S. The setting
`proxy_cache_use_stale updating` has no time limit, and must not be used: after a worker
died during a refresh, it would serve the old copy forever.

Valkey keeps everything in memory. It listens on a Unix socket, or on a TCP port with a
password for several hosts or a user's service. If Valkey fails, the shop reads from the
database instead.

Source: ngx_http_proxy_module (proxy_cache_path: an entry that is not requested for the
`inactive` time is removed, even if it is still fresh), and ngx_http_upstream_module
(`max_fails` is ignored in a group of one server).
"""

import signal
from dataclasses import dataclass, field
from pathlib import Path
from shlex import quote

from chandlery.central_baseline.addresses import (
    EDGE_HEALTH_PATH,
    EDGE_KEY_HEADER,
    fetch_http_status,
)
from chandlery.central_baseline.servers.binaries import NGINX, VALKEY, ThirdPartyServer
from chandlery.central_baseline.shop.catalogue_view import ReadThroughCache
from chandlery.common.ports import LOOPBACK_HOST
from chandlery.common.processes.children import Command

# Seconds for which nginx keeps a cached file that nobody requests. This must be at
# least the `stale-if-error` time in the files' Cache-Control header.
CACHE_RETENTION_S = 86400
CATALOGUE_RETRY_S = 3
"""Seconds between two refreshes while they fail. It is also their timeout: an origin
that works responds within 2 s, even without its database.
"""
MAX_EDGE_CONNECTIONS = 4096
"""Maximum number of an edge's connections, to both its clients and its origin."""
MAX_FORWARDED_REQUESTS = 1024
"""Maximum number of requests that wait for the origin; further ones get status 502.
Each takes two connections, so a hanging origin leaves half of them for cached pages.
"""
ORIGIN_HEALTH_PATH = "/origin-health"
"""The path at which a shop's edge responds with 200 only if it reaches a working
origin. `EDGE_HEALTH_PATH` ignores the origin, because cached pages do not need it.
"""


@dataclass(frozen=True)
class EdgeServerSettings:
    """The region, address and file paths of an nginx edge cache, and the address of the
    origin server behind it.
    """

    region: str
    host: str
    port: int
    origin_address: str  # The origin's address has the form host:port.
    state_dir: Path
    log_path: Path
    runs_custom_app: bool = False
    edge_key: str = field(default="", repr=False)

    @property
    def key_config(self) -> str:
        """The content of key.conf, which is secret, unlike the other files."""
        return f'proxy_set_header {EDGE_KEY_HEADER} "{self.edge_key}";\n'


class EdgeServer(ThirdPartyServer):
    """An nginx edge server with an on-disk cache."""

    name = "nginx"
    program = NGINX
    stop_signal = signal.SIGQUIT  # SIGQUIT shuts nginx down gracefully.

    def __init__(self, settings: EdgeServerSettings) -> None:
        super().__init__(
            settings.state_dir, settings.log_path, f"{settings.host}:{settings.port}"
        )
        self._settings = settings

    def config_files(self) -> dict[str, str]:
        for name in ("cache", "temp"):
            (self.state_dir / name).mkdir(exist_ok=True)
            self.os_account.make_owner_of_path(self.state_dir / name)
        return {
            "nginx.conf": edge_config(self._settings),
            "static.conf": static_cache_config(self._settings),
            "key.conf": self._settings.key_config,
        }

    def command(self) -> Command:
        config = str(self.state_dir / "nginx.conf")
        options = ("-c", config, "-e", "stderr", "-g", "daemon off;")
        return self.build_command("-p", str(self.state_dir), *options)

    async def is_ready(self) -> bool:
        return (
            await fetch_http_status(
                self._settings.host, self._settings.port, EDGE_HEALTH_PATH
            )
            == 200
        )


_SHOP_UPSTREAMS = """\
    upstream refresh {{
        server {origin} max_fails=1 fail_timeout={retry_s}s;
        server {origin} backup down;
        keepalive 16;
    }}
    map $http_x_written$cookie_written $catalogue_source {{
        "" refresh;
        default origin;
    }}
"""
_SHOP_LOCATIONS = f"""\
        add_header X-Cache-Status $upstream_cache_status always;
        location = / {{ include static.conf; }}
        location = /worker.js {{ include static.conf; }}
        location /static/ {{ include static.conf; }}
        location = /api/catalogue {{
            proxy_pass http://$catalogue_source;
            proxy_cache edge;
            proxy_cache_key $uri;
            proxy_no_cache $may_be_personal;
            proxy_cache_lock on;
            # A customer who has just written must see that write.
            proxy_cache_bypass $http_x_written $cookie_written;
            # The origin's stale-if-error covers only a failed connection.
            proxy_cache_use_stale http_500 http_502 http_503 http_504;
            proxy_read_timeout {CATALOGUE_RETRY_S}s;
            # The origin repeats a request's id, which must not reach other visitors.
            proxy_set_header X-Request-Id "";
            proxy_set_header Connection "";
            proxy_set_header Host $host;
        }}
        location = {ORIGIN_HEALTH_PATH} {{
            proxy_pass http://origin{EDGE_HEALTH_PATH};
        }}
        location /api/ {{ proxy_pass http://origin; }}
        location = /openapi.json {{ proxy_pass http://origin; }}
        location / {{ return 404; }}
"""
_CUSTOM_APP_MAPS = """\
    # Before 1.23.0, nginx honours only one of several Vary lines, and cannot tell
    # whether there were several. It must therefore store no response that varies.
    map $nginx_version:$upstream_http_vary $has_unreliable_vary {
        volatile;
        ~^1[.](19|2[0-2])[.][0-9]+:. 1;
    }
"""
_CUSTOM_APP_LOCATIONS = """\
        add_header X-Cache-Status $upstream_cache_status always;
        underscores_in_headers on;
        client_max_body_size 0;
        # Accept response headers as large as the load balancer does.
        proxy_buffer_size 16k;
        proxy_buffers 8 16k;
        location @websocket {
            proxy_pass http://origin;
            proxy_set_header Connection upgrade;
            proxy_set_header Upgrade websocket;
            proxy_set_header Host $http_host;
            proxy_read_timeout 1h;
        }
        location / {
            error_page 418 = @websocket;
            if ($http_upgrade ~* ^websocket$) { return 418; }
            proxy_pass http://origin;
            proxy_set_header Connection "";
            # The service needs the port for its redirects and its CSRF checks.
            proxy_set_header Host $http_host;
            proxy_cache edge;
            # The default key omits the host name, which may select a tenant. A page
            # for visitors without a cookie may be wrong for those with one.
            proxy_cache_key "$has_cookie $http_host $request_uri";
            proxy_cache_bypass $http_authorization;
            proxy_no_cache $http_authorization $may_be_personal $has_unreliable_vary;
        }
"""


def edge_config(place: EdgeServerSettings) -> str:
    """Return the content of nginx.conf for an edge cache."""
    temp = "".join(
        f"    {kind}_temp_path temp/{kind};\n"
        for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    if place.runs_custom_app:
        definitions, locations = _CUSTOM_APP_MAPS, _CUSTOM_APP_LOCATIONS
    else:
        definitions = _SHOP_UPSTREAMS.format(
            origin=place.origin_address, retry_s=CATALOGUE_RETRY_S
        )
        locations = _SHOP_LOCATIONS
    return f"""\
worker_processes 1;
pid nginx.pid;
# An open WebSocket must not keep a stopping worker alive.
worker_shutdown_timeout 15s;
error_log stderr warn;
worker_rlimit_nofile {MAX_EDGE_CONNECTIONS};
events {{ worker_connections {MAX_EDGE_CONNECTIONS}; }}
http {{
{temp}    access_log off;
    server_tokens off;
    client_max_body_size 64k;
    keepalive_timeout 75s;
    proxy_cache_path cache levels=1:2 keys_zone=edge:10m max_size=200m
        inactive={CACHE_RETENTION_S}s use_temp_path=off;
    upstream origin {{
        server {place.origin_address} max_conns={MAX_FORWARDED_REQUESTS};
        keepalive 256;
    }}
    map $http_cookie $has_cookie {{
        "" 0;
        default 1;
    }}
    map $has_cookie,$upstream_http_cache_control $may_be_personal {{
        volatile;
        "~*, *public *(,|$)" 0;
        default $has_cookie;
    }}
{definitions}\
    proxy_http_version 1.1;
    proxy_set_header Connection "";
    proxy_set_header Host $host;
    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
    include key.conf;
    # Never retry a request, because that could repeat a purchase.
    proxy_next_upstream off;
    proxy_connect_timeout 1s;
    proxy_read_timeout 15s;
    server {{
        listen {place.host}:{place.port};
        add_header X-Edge {place.region} always;
        location = {EDGE_HEALTH_PATH} {{ return 200 "{place.region}\\n"; }}
{locations}    }}
}}
"""


def edge_start_script(place: EdgeServerSettings, config_dir: str) -> str:
    """Return a shell script that runs an edge whose origin has a host name.

    nginx resolves an upstream's name only when it loads its configuration, so the
    script reloads it whenever the address changes. The cache survives a reload. The
    `resolve` parameter would need nginx 1.27.3, and a variable in `proxy_pass` would
    give up persistent connections and the catalogue's circuit breaker.
    """
    host = place.origin_address.rpartition(":")[0]
    state_dir = quote(str(place.state_dir))
    return f"""\
# Runs nginx, and reloads it whenever {host} gets a new address.
addresses() {{ RES_OPTIONS="timeout:1 attempts:1" getent ahosts {host} | sort; }}

until known=$(addresses) && [ -n "$known" ]; do
    echo "waiting until {host} has an address" >&2
    sleep 1
done
while sleep 1 && kill -0 $$; do
    current=$(addresses)
    if [ -n "$current" ] && [ "$current" != "$known" ]; then
        echo "reloading nginx, because {host} has a new address" >&2
        kill -HUP $$
    fi
    known=$current
done &
mkdir -p {state_dir}/temp
exec nginx -p {state_dir} -c {quote(config_dir)}/nginx.conf -e stderr -g 'daemon off;'
"""


def static_cache_config(place: EdgeServerSettings) -> str:
    """Return the nginx directives for the `location` blocks that serve cached files.

    The directives repeat the `add_header` line for the X-Edge response header. The
    repetition is needed because an nginx block with its own `add_header` lines does not
    inherit those of the enclosing block.
    """
    return f"{_STATIC_CACHE_TEMPLATE}add_header X-Edge {place.region} always;\n"


_STATIC_CACHE_TEMPLATE = f"""\
proxy_pass http://refresh;
proxy_read_timeout {CATALOGUE_RETRY_S}s;
proxy_cache edge;
proxy_cache_key "$host$uri$is_args$args";
proxy_no_cache $may_be_personal;
proxy_cache_valid 200 60s;
proxy_cache_lock on;
proxy_cache_revalidate on;
proxy_cache_use_stale error timeout http_500 http_502 http_503 http_504;
proxy_ignore_headers Set-Cookie;
proxy_hide_header Set-Cookie;
add_header X-Cache-Status $upstream_cache_status always;
"""


VALKEY_MAX_MEMORY = "32mb"


class ValkeyServer(ThirdPartyServer):
    """A Valkey server with a memory limit and no persistence."""

    name = "valkey"
    program = VALKEY

    def __init__(
        self,
        folder: Path,
        log: Path,
        listen: tuple[str, int] | None = None,
        password: str = "",
    ) -> None:
        self.socket_path = folder / "valkey.sock"
        self._host, self._port = listen or (LOOPBACK_HOST, 0)
        self._password = password
        address = f"{self._host}:{self._port}" if listen else str(self.socket_path)
        self.client_address = f"valkey://:{password}@{address}" if listen else address
        super().__init__(folder, log, address)

    def config_files(self) -> dict[str, str]:
        # The password is in a file because all users can see command lines.
        return {"valkey.conf": f'requirepass "{self._password}"\n'}

    def command(self) -> Command:
        options = {
            "port": str(self._port),
            "bind": self._host,
            "unixsocket": str(self.socket_path),
            "unixsocketperm": "700",
            "maxmemory": VALKEY_MAX_MEMORY,
            "maxmemory-policy": "allkeys-lru",
            "save": "",
            "appendonly": "no",
            "dir": str(self.state_dir),
        }
        option_args = (
            arg for name, value in options.items() for arg in (f"--{name}", value)
        )
        return self.build_command(str(self.state_dir / "valkey.conf"), *option_args)

    async def is_ready(self) -> bool:
        cache = ReadThroughCache(self.client_address)
        try:
            return await cache.is_alive()
        finally:
            await cache.close()
