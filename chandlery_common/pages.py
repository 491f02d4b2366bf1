"""Serves the static files of chandlery's web front ends, such as the storefront.

    files = published_page("shop")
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

GROUP = "chandlery.pages"
TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
# These headers allow only same-origin scripts, styles and requests, and forbid
# embedding the page in a frame.
SECURITY = {
    "Content-Security-Policy": (
        "default-src 'self'; base-uri 'none'; form-action 'self'; "
        "frame-ancestors 'none'; object-src 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
}


@dataclass(frozen=True, slots=True)
class File:
    """One static file."""

    body: bytes
    content_type: str
    etag: str
    policy: str = ""
    """Extra Content-Security-Policy directives for this file. They list the hashes of
    the file's inline script and style, so that browsers allow both.
    """
    packed: bytes = b""
    """The gzip-compressed body."""

    def answer(self, accepted: str) -> tuple[bytes, dict[str, str]]:
        """Return the body and headers for the given Accept-Encoding header."""
        if not self.packed or "gzip" not in accepted:
            return self.body, {"Vary": "Accept-Encoding"}
        return self.packed, {"Vary": "Accept-Encoding", "Content-Encoding": "gzip"}

    def is_known(self, tags: str) -> bool:
        """Return True if the If-None-Match header `tags` matches this file."""
        return self.etag in tags or tags.strip() == "*"


@cache
def published_page(name: str) -> Mapping[str, File]:
    """Return the static files of the web front end called `name`, keyed by their
    relative paths.
    """
    (entry,) = entry_points(group=GROUP, name=name)
    folder, files = entry.load()(), {}
    for path in sorted(folder.rglob("*")):
        if path.suffix in TYPES:
            body, policy = path.read_bytes(), ""
            place = path.relative_to(folder).as_posix()
            if place == "index.html":
                page = InlinedPage(folder)
                body, policy = page.text.encode(), page.policy
            etag = hashlib.sha256(body).hexdigest()[:32]
            packed = gzip.compress(body, mtime=0)
            files[place] = File(body, TYPES[path.suffix], etag, policy, packed)
    return files


def file_response(
    request: web.Request, file: File, headers: Mapping[str, str]
) -> web.Response:
    """Respond with the file, or with 304 if the client's copy is current."""
    if file.is_known(request.headers.get("If-None-Match", "")):
        response = web.Response(status=304, headers=headers)
    else:
        body, more = file.answer(request.headers.get("Accept-Encoding", ""))
        response = web.Response(
            body=body,
            content_type=file.content_type,
            charset="utf-8",
            headers={**headers, **more},
        )
    response.etag = file.etag
    return response


STYLE = re.compile(r'<link rel="stylesheet" href="static/([^"]+)" />')
SCRIPT = re.compile(r'<script type="module" src="static/([^"]+)"></script>')
IMPORT = re.compile(
    r'^import (?:\* as (\w+)|(\w+)|\{([^}]*)\}) from "([^"]+)";$', re.MULTILINE
)
EXPORTED = re.compile(
    r"^export (?=(?:async function|function|class|const) (\w+))", re.MULTILINE
)
LISTED = re.compile(r"^export \{([^}]*)\};$", re.MULTILINE)
COMMENT = re.compile(r"^\s*(?://.*|/\*(?!!)(?:(?!\*/)[\s\S])*\*/) *\n", re.MULTILINE)
"""Matches JavaScript comments that fill whole lines, except licence comments (`/*!`).
"""
LEFT = re.compile(r"^(?:import|export)\b.*", re.MULTILINE)
DEFAULT = "export default "


class InlinedPage:
    """A page's index.html with its style sheet and scripts inlined.

    Each JavaScript module becomes a function, and the functions run in dependency
    order.
    """

    def __init__(self, folder: Path) -> None:
        static = folder / "static"
        page = (folder / "index.html").read_text()
        (sheet,), (first,) = STYLE.findall(page), SCRIPT.findall(page)
        style, script = (static / sheet).read_text(), one_script(static, first)
        self.policy = (
            f"script-src 'self' {_hash(script)}; style-src 'self' {_hash(style)}"
        )
        page = STYLE.sub(lambda _: f"<style>{style}</style>", page)
        self.text = SCRIPT.sub(
            lambda _: f'<script type="module">{script}</script>', page
        )


def one_script(static: Traversable, first: str) -> str:
    """Bundle a JavaScript module and its dependencies into one script.

    The parameter `first` is the entry module's file name. The script stores each
    module's exports in a JavaScript object named `modules`.
    """
    parts: dict[str, str] = {}

    def add(name: str) -> None:
        if name in parts:
            return
        source = (static / name).read_text(encoding="utf-8")
        for match in IMPORT.finditer(source):
            add(_place(name, match[4]))
        parts[name] = _as_function(name, source)

    add(first)
    script = "const modules = {};\n" + "\n".join(parts.values())
    if "</script" in script or "<!--" in script:
        raise ValueError(
            "a script that contains `</script` or `<!--` cannot be inlined"
        )
    return script


def _hash(text: str) -> str:
    digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
    return f"'sha256-{digest}'"


def _place(name: str, target: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(name), target))


def _as_function(name: str, source: str) -> str:
    def imported(match: re.Match[str]) -> str:
        all_of_it, whole, parts, target = match.groups()
        parts = f"default: {whole}" if whole else _renamed(parts or "")
        wanted = all_of_it or f"{{ {parts} }}"
        return f"const {wanted} = modules[{json.dumps(_place(name, target))}];"

    names = EXPORTED.findall(source)
    names += [part for listed in LISTED.findall(source) for part in _parts(listed)]
    if DEFAULT in source:
        names.append("default: whole")
    source = IMPORT.sub(imported, COMMENT.sub("", source))
    source = LISTED.sub("", EXPORTED.sub("", source))
    source = source.replace(DEFAULT, "const whole = ")
    if left := LEFT.search(source):
        raise ValueError(f"{name}: the bundler does not support `{left[0]}`")
    end = f"return {{ {', '.join(names)} }};"
    return f"modules[{json.dumps(name)}] = (() => {{\n{source}\n{end}\n}})();"


def _parts(listed: str) -> list[str]:
    return [part.strip() for part in listed.split(",") if part.strip()]


def _renamed(parts: str) -> str:
    return ", ".join(part.replace(" as ", ": ") for part in _parts(parts))
