"""A picture that is rendered on demand.

matplotlib takes most of a second to import, so it is loaded only when SVG is requested.
Terminal and Markdown reports do not pay for it.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.report.plot import Canvas


@dataclass(frozen=True, slots=True)
class Drawing:
    """A picture of one or more panels, each of which is a stack of canvases. Stacked
    plots share the x axis of the lowest. The title is for screen readers.
    """

    title: str
    panels: Sequence[Sequence[Canvas]]

    def inline_svgs(self) -> list[str]:
        """Return one `<svg>` element per panel, for a web page."""
        from chandlery.bench.report.svg import inline_svg

        return [inline_svg(self.title, panel) for panel in self.panels]

    def standalone_svg(self) -> str:
        """Return an image file with the title above all panels."""
        from chandlery.bench.report.svg import standalone_svg

        canvases = [canvas for panel in self.panels for canvas in panel]
        return standalone_svg(self.title, canvases)
