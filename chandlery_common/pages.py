"""Serves the static files of chandlery's web front ends, such as the storefront.

    files = load_static_files("shop")
    return file_response(request, files["index.html"], {"Cache-Control": "no-cache"})

Each front end registers an entry point in the group `chandlery.pages`. The entry point
is a function that returns a directory with index.html and static/. Files are read once,
on first use, and nothing outside the directory is served. Each file has a strong ETag
and is sent gzipped to browsers that accept gzip. Scripts and styles are inlined into
`index.html` when the files are read, which saves the browser network round trips and
needs no build step.
"""

import base64
import gzip
import hashlib
import json
import posixpath
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib.metadata import entry_points
from importlib.resources.abc import Traversable
from pathlib import Path

from aiohttp import web

FRONT_END_ENTRY_POINT_GROUP = "chandlery.pages"
CONTENT_TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
# These headers allow only same-origin scripts, styles and requests, and forbid
# embedding the page in a frame.
BASE_SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'self'; base-uri 'none'; form-action 'self'; "
        "frame-ancestors 'none'; object-src 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
}


@dataclass(frozen=True, slots=True)
class StaticFile:
    """One static file."""

    body: bytes
    content_type: str
    etag: str
    extra_csp_directives: str = ""
    """Extra Content-Security-Policy directives for this file. They list the hashes of
    the file's inline script and style, so that browsers allow both.
    """
    gzipped_body: bytes = b""
    """The gzip-compressed body."""

    def body_and_headers(self, accepted: str) -> tuple[bytes, dict[str, str]]:
        """Return the body and headers for the given Accept-Encoding header."""
        if not self.gzipped_body or "gzip" not in accepted:
            return self.body, {"Vary": "Accept-Encoding"}
        return self.gzipped_body, {
            "Vary": "Accept-Encoding",
            "Content-Encoding": "gzip",
        }

    def matches_etag(self, tags: str) -> bool:
        """Return True if the If-None-Match header `tags` matches this file."""
        return self.etag in tags or tags.strip() == "*"


@cache
def load_static_files(name: str) -> Mapping[str, StaticFile]:
    """Return the static files of the web front end called `name`, keyed by their
    relative paths.
    """
    (entry,) = entry_points(group=FRONT_END_ENTRY_POINT_GROUP, name=name)
    folder = entry.load()()
    files = {}
    for path in sorted(folder.rglob("*")):
        if path.suffix in CONTENT_TYPES:
            body = path.read_bytes()
            policy = ""
            relative_path = path.relative_to(folder).as_posix()
            if relative_path == "index.html":
                page = InlinedPage(folder)
                body = page.html.encode()
                policy = page.content_security_policy
            etag = hashlib.sha256(body).hexdigest()[:32]
            gzipped_body = gzip.compress(body, mtime=0)
            files[relative_path] = StaticFile(
                body, CONTENT_TYPES[path.suffix], etag, policy, gzipped_body
            )
    return files


def file_response(
    request: web.Request, file: StaticFile, headers: Mapping[str, str]
) -> web.Response:
    """Respond with the file, or with 304 if the client's copy is current."""
    if file.matches_etag(request.headers.get("If-None-Match", "")):
        response = web.Response(status=304, headers=headers)
    else:
        body, extra_headers = file.body_and_headers(
            request.headers.get("Accept-Encoding", "")
        )
        response = web.Response(
            body=body,
            content_type=file.content_type,
            charset="utf-8",
            headers={**headers, **extra_headers},
        )
    response.etag = file.etag
    return response


STYLESHEET_TAG_PATTERN = re.compile(r'<link rel="stylesheet" href="static/([^"]+)" />')
SCRIPT_TAG_PATTERN = re.compile(r'<script type="module" src="static/([^"]+)"></script>')
IMPORT_PATTERN = re.compile(
    r'^import (?:\* as (\w+)|(\w+)|\{([^}]*)\}) from "([^"]+)";$', re.MULTILINE
)
EXPORT_PATTERN = re.compile(
    r"^export (?=(?:async function|function|class|const) (\w+))", re.MULTILINE
)
EXPORT_LIST_PATTERN = re.compile(r"^export \{([^}]*)\};$", re.MULTILINE)
COMMENT_PATTERN = re.compile(
    r"^\s*(?://.*|/\*(?!!)(?:(?!\*/)[\s\S])*\*/) *\n", re.MULTILINE
)
"""Matches JavaScript comments that fill whole lines, except licence comments (`/*!`).
"""
LEFTOVER_IMPORT_EXPORT_PATTERN = re.compile(r"^(?:import|export)\b.*", re.MULTILINE)
DEFAULT_EXPORT_PREFIX = "export default "


class InlinedPage:
    """A page's index.html with its style sheet and scripts inlined.

    Each JavaScript module becomes a function, and the functions run in dependency
    order.
    """

    def __init__(self, folder: Path) -> None:
        static = folder / "static"
        page = (folder / "index.html").read_text()
        (stylesheet,), (entry_module,) = (
            STYLESHEET_TAG_PATTERN.findall(page),
            SCRIPT_TAG_PATTERN.findall(page),
        )
        style = (static / stylesheet).read_text()
        script = bundle_modules(static, entry_module)
        self.content_security_policy = (
            f"script-src 'self' {_csp_hash(script)}; style-src 'self' "
            f"{_csp_hash(style)}"
        )
        page = STYLESHEET_TAG_PATTERN.sub(lambda _: f"<style>{style}</style>", page)
        self.html = SCRIPT_TAG_PATTERN.sub(
            lambda _: f'<script type="module">{script}</script>', page
        )


def bundle_modules(static: Traversable, first: str) -> str:
    """Bundle a JavaScript module and its dependencies into one script.

    The parameter `first` is the entry module's file name. The script stores each
    module's exports in a JavaScript object named `modules`.
    """
    modules: dict[str, str] = {}

    def add(name: str) -> None:
        if name in modules:
            return
        source = (static / name).read_text(encoding="utf-8")
        for match in IMPORT_PATTERN.finditer(source):
            add(_resolve_import_path(name, match[4]))
        modules[name] = _wrap_module_in_function(name, source)

    add(first)
    script = "const modules = {};\n" + "\n".join(modules.values())
    if "</script" in script or "<!--" in script:
        raise ValueError(
            "a script that contains `</script` or `<!--` cannot be inlined"
        )
    return script


def _csp_hash(text: str) -> str:
    digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
    return f"'sha256-{digest}'"


def _resolve_import_path(name: str, target: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(name), target))


def _wrap_module_in_function(name: str, source: str) -> str:
    def rewrite_import(match: re.Match[str]) -> str:
        namespace, default_name, specifiers, target = match.groups()
        specifiers = (
            f"default: {default_name}"
            if default_name
            else _convert_import_to_destructuring(specifiers or "")
        )
        binding = namespace or f"{{ {specifiers} }}"
        return (
            f"const {binding} = "
            f"modules[{json.dumps(_resolve_import_path(name, target))}];"
        )

    names = EXPORT_PATTERN.findall(source)
    names += [
        part
        for export_list in EXPORT_LIST_PATTERN.findall(source)
        for part in _split_import_list(export_list)
    ]
    if DEFAULT_EXPORT_PREFIX in source:
        names.append("default: whole")
    source = IMPORT_PATTERN.sub(rewrite_import, COMMENT_PATTERN.sub("", source))
    source = EXPORT_LIST_PATTERN.sub("", EXPORT_PATTERN.sub("", source))
    source = source.replace(DEFAULT_EXPORT_PREFIX, "const whole = ")
    if leftover := LEFTOVER_IMPORT_EXPORT_PATTERN.search(source):
        raise ValueError(f"{name}: the bundler does not support `{leftover[0]}`")
    end = f"return {{ {', '.join(names)} }};"
    return f"modules[{json.dumps(name)}] = (() => {{\n{source}\n{end}\n}})();"


def _split_import_list(name_list: str) -> list[str]:
    return [part.strip() for part in name_list.split(",") if part.strip()]


def _convert_import_to_destructuring(specifiers: str) -> str:
    return ", ".join(
        part.replace(" as ", ": ") for part in _split_import_list(specifiers)
    )
