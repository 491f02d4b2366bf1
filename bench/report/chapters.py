"""Groups a report's sections under the entries of its navigation bar.

A chapter shows a few charts or one section. Its other content is folded.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.results.document import (
    Chart,
    CollapsedDetails,
    ReportBlock,
    Section,
    is_shown,
)

UNFOLDED_CHARTS_MAX = 2


@dataclass(frozen=True, slots=True)
class Chapter:
    """One topic of the HTML report. The `lead` section is shown in full. Of the other
    `sections`, only charts are shown, after the chapter's own `charts`.
    """

    title: str
    lead: Section | None = None
    sections: Sequence[Section] = ()
    charts: Sequence[Chart | None] = ()

    @property
    def anchor(self) -> str:
        """The chapter's id in the page."""
        return self.title.lower().replace(" ", "-")

    @property
    def blocks(self) -> list[ReportBlock]:
        """The content in reading order. It is empty if the topic does not apply."""
        charts = [chart for chart in self.charts if chart is not None]
        folded: list[ReportBlock] = []
        for section in self.sections:
            charts += [b for b in section.blocks if isinstance(b, Chart)]
            text = [
                b for b in section.blocks if not isinstance(b, Chart | CollapsedDetails)
            ]
            suffix = " in detail" if section.title == self.title else ""
            folded.append(CollapsedDetails(section.title + suffix, text))
            folded += [b for b in section.blocks if isinstance(b, CollapsedDetails)]
        blocks = [
            *(self.lead.blocks if self.lead else ()),
            *charts[:UNFOLDED_CHARTS_MAX],
            CollapsedDetails("More charts", charts[UNFOLDED_CHARTS_MAX:]),
            *folded,
        ]
        return [block for block in blocks if is_shown(block)]
