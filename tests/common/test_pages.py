"""Tests of the files and cache headers of the pages that packages publish."""

import base64
import gzip
import hashlib
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from aiohttp.test_utils import make_mocked_request

from chandlery.common.pages import InlinedPage, file_response, load_static_files


def test_matching_etag_returns_304_not_modified() -> None:
    file = load_static_files("shop")["index.html"]
    first = file_response(make_mocked_request("GET", "/"), file, {"X-Of": "shop"})
    assert (first.status, first.body) == (200, file.body)
    known = {"If-None-Match": first.headers["ETag"]}
    again = file_response(
        make_mocked_request("GET", "/", known), file, {"X-Of": "shop"}
    )
    assert (again.status, again.headers["X-Of"]) == (304, "shop")
    assert again.headers["ETag"] == first.headers["ETag"]


PAGE = """<link rel="stylesheet" href="static/a.css" />
<script type="module" src="static/app.js"></script>"""
MODULES = {
    "a.css": "b { color: red }",
    "app.js": 'import { one, two as other } from "./parts/one.js";\n'
    'import whole from "./parts/whole.js";\n'
    'import * as all from "./parts/one.js";\n'
    "// Not sent.\n"
    "console.log(one() + other + whole.three + all.two);\n",
    "parts/one.js": 'import whole from "./whole.js";\n'
    "/* Nor this,\n * all of it. */\n"
    "export const two = 2; // told\n"
    "export function one() {\n  return whole.three - two;\n}\n",
    "parts/whole.js": "/*! Licence */\nexport default { three: 3 };\n",
}


def page_of(folder: Path, modules: dict[str, str]) -> InlinedPage:
    (folder / "index.html").write_text(PAGE)
    for name, text in modules.items():
        file = folder / "static" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    return InlinedPage(folder)


def test_javascript_modules_are_bundled_into_one_runnable_inline_script(
    tmp_path: Path,
) -> None:
    page = page_of(tmp_path, MODULES)
    assert "static/" not in page.html
    assert "Licence" in page.html
    assert not re.search("Not sent|Nor this", page.html)
    (script,) = re.findall('<script type="module">(.*)</script>', page.html, re.DOTALL)
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    assert f"script-src 'self' 'sha256-{digest}'" in page.content_security_policy
    node = shutil.which("node")
    if node is None:
        pytest.skip("no Node.js runs the page's script")
    command = [node, "--input-type=module", "-"]
    ended = subprocess.run(
        command, input=script, capture_output=True, text=True, check=True
    )
    assert ended.stdout == "8\n"


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ('export * from "./parts/one.js";', "does not support"),
        ('console.log("</script>");', "cannot be inlined"),
    ],
)
def test_script_that_cannot_be_inlined_is_rejected(
    tmp_path: Path, line: str, complaint: str
) -> None:
    with pytest.raises(ValueError, match=complaint):
        page_of(tmp_path, {**MODULES, "app.js": line})


def test_files_are_gzipped_only_for_clients_that_accept_gzip() -> None:
    file = load_static_files("shop")["index.html"]
    for accepted, packed in (("gzip, br", True), ("identity", False), ("", False)):
        request = make_mocked_request("GET", "/", {"Accept-Encoding": accepted})
        response = file_response(request, file, {})
        assert isinstance(response.body, bytes)
        assert ("Content-Encoding" in response.headers) == packed
        body = gzip.decompress(response.body) if packed else response.body
        assert body == file.body
        assert response.headers["Vary"] == "Accept-Encoding"
