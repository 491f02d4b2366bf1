"""Records the guided tour as a single web page that replays it without servers.

The file is the tour's own page with inlined scripts and styles, plus a compressed list
of every state that the page showed. Viewers can change chapters and replay the recorded
failures.
"""

import asyncio
import base64
import gzip
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import asdict
from importlib.metadata import version
from importlib.resources.abc import Traversable
from pathlib import Path
from typing import Any

import orjson

from chandlery.bench.errors import StorageError
from chandlery.bench.teaching.story.story import Story
from chandlery.common.durable_files import write_durably
from chandlery.common.pages import InlinedPage

EMBEDDED_RECORDING_TEMPLATE = (
    '<script type="application/gzip" id="recording">{}</script>\n  </head>'
)
META_TAGS_TEMPLATE = """<meta http-equiv="Content-Security-Policy" content="{policy}" />
    <meta name="generator" content="chandlery {release}" />
    <title>"""


@asynccontextmanager
async def record_story(
    story: Story, file: Path | None, page: Mapping[str, Traversable]
) -> AsyncIterator[None]:
    """Record every state of the tour's page during the `with` block, and write the
    recording to `file` afterwards. Raises StorageError on entry if the file cannot be
    written.
    """
    if file is None:
        yield
        return
    try:
        file.touch()
    except OSError as error:
        raise StorageError(file, error) from None
    frames: list[orjson.Fragment] = []
    task = asyncio.create_task(_capture_frames(story, frames))
    story.background_errors.watch_task(task, "Recording")
    try:
        yield
    finally:
        task.cancel()
        text = standalone_page(
            page, {"book": asdict(story.tour_content), "frames": frames}
        )
        write_durably(file, text)


async def _capture_frames(story: Story, frames: list[orjson.Fragment]) -> None:
    while True:
        state = await story.wait_for_next_state()
        # Skip the states in which the chapter's servers are still starting.
        if state.get("is_open"):
            # A shop's URL is useless in a replay, and may contain a customer's key.
            shops = [{**shop, "page": ""} for shop in state["shops"]]
            frames.append(orjson.Fragment(orjson.dumps({**state, "shops": shops})))


def standalone_page(page: Mapping[str, Traversable], story: dict[str, Any]) -> str:
    """Return one HTML document with the page's files and the recorded story."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "static").mkdir()
        for url_path, file in page.items():
            (folder / (url_path or "index.html")).write_bytes(file.read_bytes())
        inlined = InlinedPage(folder)
    data = base64.b64encode(gzip.compress(orjson.dumps(story))).decode()
    tags = META_TAGS_TEMPLATE.format(
        policy=f"default-src 'none'; {inlined.content_security_policy}",
        release=version("chandlery"),
    )
    text = inlined.html.replace("<title>", tags, 1)
    return text.replace("</head>", EMBEDDED_RECORDING_TEMPLATE.format(data), 1)
