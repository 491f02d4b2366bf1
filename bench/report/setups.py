"""Says what each measured setup is, in plain words and in a small diagram.

    for setup in describe_setups(findings.run):
        print(setup.title, setup.description)

Both come from the target's descriptor. Of a target that was given only by URL, nothing
is claimed but its kind and its number of endpoints.
"""

import math
import re
from collections import Counter
from dataclasses import dataclass
from itertools import combinations, pairwise, product

from chandlery.bench.analysis.setups import Deployment, RunSetup
from chandlery.bench.report.colours import target_colours
from chandlery.bench.report.drawing import Drawing
from chandlery.bench.report.plot import (
    FONT_SIZE_PX,
    GREY,
    SOFT_TEXT_OPACITY,
    Canvas,
    Label,
    Point,
    Shape,
    rectangle,
    text_width_px,
    wrap_text,
)
from chandlery.bench.results.descriptor import COMPONENTS_BY_TOPOLOGY, TargetDescriptor
from chandlery.bench.results.document import format_count, format_number, join_with_and

DIAGRAM_WIDTH_PX = 340
DIAGRAM_HEIGHT_PX = 68
ICONS_HEIGHT_PX = 52
CAPTION_SIZE_PX = 10
ICONS_PER_TIER_MAX = 12
NODE_LAG = "node lag"
STALENESS_NOTE = (
    "Staleness is how old a read may be without a failure. A chain's node answers from "
    "its latest final block, with no limit on lag."
)
NOUN_BY_ROLE = {
    "dns": "name server",
    "edge": "edge cache",
    "balancer": "load balancer",
    "web": "web server",
    "server": "server",
    "cache": "cache",
    "database": "database",
    "follower": "follower",
    "validator": "validator",
}
"""The known roles, in the order in which a request reaches them."""
TITLE_SUFFIX_BY_TOPOLOGY = {
    "vertical": ", larger machines",
    "cached": " with a cache",
    "cdn": " with a CDN",
    "multi-region": " in two regions",
}
TITLE_SUFFIX_BY_NAME_PATTERN = {
    r"-size-(\d+)\b": r" (\1x CPU)",
    r"-dbsize-(\d+)\b": r" (\1x database CPU)",
    r"-pyevm\b": " (py-evm)",
    r"-plain\b": " (no TLS)",
    r"-proven\b": " (verifying clients)",
    r"-detect-(\d+)s\b": r" (\1 s timeout)",
}


@dataclass(frozen=True, slots=True)
class Setup:
    """A target as a newcomer sees it. `name` is the target's name in the run."""

    name: str
    title: str
    description: str
    colour: str
    diagram: Drawing | None
    audit_failure: str = ""

    @property
    def full_title(self) -> str:
        """The title, with the name that other tables and commands use."""
        if self.title == self.name or self.title.endswith(f"({self.name})"):
            return self.title
        return f"{self.title} ({self.name})"


def describe_setups(run: RunSetup) -> list[Setup]:
    """Describe each target of a run. One without a descriptor has only its name."""
    titles = setup_names(run)
    colours = target_colours(run)
    setups = []
    for target in run.deployments:
        name = target.name
        colour = colours[name]
        text = ""
        diagram = None
        if target.descriptor is not None:
            text = _description(target.descriptor)
            diagram = Drawing(text, [[_diagram(target.descriptor, colour)]])
        setups.append(
            Setup(name, titles[name], text, colour, diagram, target.audit_failure)
        )
    return setups


def describe_main_setups(run: RunSetup) -> list[Setup]:
    """Describe the targets that the scenario measures at more than its first load."""
    names = [target.name for target in run.deployments]
    return [
        setup
        for setup in describe_setups(run)
        if not run.scenario.is_first_load_only(setup.name, names)
    ]


def staleness_text(target: Deployment) -> str:
    """Return the most that the main read may lag behind the latest write."""
    if (seconds := target.staleness_s) is None:
        return "unknown"
    return NODE_LAG if math.isinf(seconds) else f"{format_number(seconds)} s"


def setup_phrase(setup: Setup) -> str:
    """Return a setup's title as it reads within a sentence."""
    title = setup.title
    if title == setup.name or title.startswith("PostgreSQL"):
        return title
    article = "" if title.startswith("Replicated") else "the "
    return f"{article}{title[0].lower()}{title[1:]}"


def setup_names(run: RunSetup) -> dict[str, str]:
    """Return a unique title, such as "Replicated PostgreSQL", by target name."""
    external = run.manifest.external_targets
    titles = {target.name: _title(target) for target in run.deployments}
    uses = Counter(titles.values())
    for name, title in titles.items():
        if title != name and (uses[title] > 1 or name in external):
            titles[name] = f"{title} ({name})"
    return titles


def _count_roles(descriptor: TargetDescriptor) -> Counter[str]:
    """Count the components of each role, in the order of NOUN_BY_ROLE."""
    counts = Counter(dict.fromkeys(NOUN_BY_ROLE, 0))
    counts.update(component.role for component in descriptor.components)
    if descriptor.consensus is not None and descriptor.consensus.validators:
        counts["validator"] = descriptor.consensus.validators
    return +counts


def _is_known_topology(descriptor: TargetDescriptor) -> bool:
    return descriptor.rung in COMPONENTS_BY_TOPOLOGY and bool(descriptor.components)


def _declares_postgresql(descriptor: TargetDescriptor) -> bool:
    texts = [descriptor.durability, *descriptor.software]
    return any("postgres" in text.lower() for text in texts)


def _title(target: Deployment) -> str:
    descriptor = target.descriptor
    if descriptor is None or descriptor.rung == "synthetic":
        return target.name
    # Users name external targets freely, so those names say nothing about the setup.
    options = "" if target.is_external else target.name
    counts = _count_roles(descriptor)
    if descriptor.world == "chain":
        if not counts["validator"]:
            return "External blockchain"
        title = f"{counts['validator']}-validator blockchain"
        if counts["follower"]:
            title += f" with {format_count(counts['follower'], 'follower')}"
    elif not _is_known_topology(descriptor) or (
        target.is_external and not _declares_postgresql(descriptor)
    ):
        return "External HTTP service"
    elif counts["server"]:
        title = "Single PostgreSQL server"
    else:
        is_replicated = counts["database"] > 1
        title = "Replicated PostgreSQL" if is_replicated else "PostgreSQL"
        if not is_replicated or "-web-" in options:
            title += f" with {format_count(counts['web'], 'web server')}"
        suffix = TITLE_SUFFIX_BY_TOPOLOGY.get(descriptor.rung, "")
        title += suffix.replace(" with ", " and ") if " with " in title else suffix
    if descriptor.has_backup and descriptor.world != "chain":
        title += " and backup" if " with " in title else " with backup"
    for pattern, suffix in TITLE_SUFFIX_BY_NAME_PATTERN.items():
        if match := re.search(pattern, options):
            title += match.expand(suffix)
    return title


def _count_text(role: str, count: int) -> str:
    return format_count(count, NOUN_BY_ROLE.get(role, role))


def _list_components(counts: Counter[str]) -> str:
    return join_with_and([_count_text(role, n) for role, n in counts.items()])


def _description(descriptor: TargetDescriptor) -> str:
    counts = _count_roles(descriptor)
    if not counts:
        urls = format_count(len(descriptor.endpoints), "URL")
        return f"It was already running, at {urls}. Its servers are unknown."
    if counts["validator"]:
        return _chain_description(counts)
    if not _is_known_topology(descriptor):
        return f"It consists of {_list_components(counts)}."
    if counts["server"]:
        return "One machine runs both the web server and the database. It has no spare."
    databases = counts.pop("database", 0)
    if databases > 1:
        standbys = format_count(databases - 1, "standby")
        database = f"a database with {standbys} that can take over"
    else:
        database = "one database" if databases else "an external database"
    return f"It has {_list_components(counts)} in front of {database}."


def _chain_description(counts: Counter[str]) -> str:
    if counts["validator"] == 1:
        text = "One server makes every block and holds all data."
    else:
        text = (
            f"{counts['validator']} servers each hold all data, execute every write "
            "and agree on each block."
        )
    if counts["follower"]:
        text += " Followers keep a copy and serve reads."
    return text


def _diagram(descriptor: TargetDescriptor, colour: str) -> Canvas:
    """Draw the clients and each tier of servers from left to right."""
    counts = _count_roles(descriptor) or Counter(endpoint=len(descriptor.endpoints))
    tiers = [("", 1, "clients")]
    tiers += [(role, n, _count_text(role, n)) for role, n in counts.items()]
    if descriptor.has_external_database and _is_known_topology(descriptor):
        tiers.append(("database", 1, "external database"))
    widths = _tier_widths_px([caption for *_, caption in tiers])
    canvas = Canvas(DIAGRAM_WIDTH_PX, DIAGRAM_HEIGHT_PX)
    request_path: list[list[Point]] = []
    links: list[tuple[Point, Point]] = []
    icons = []
    for index, (role, count, caption) in enumerate(tiers):
        x = sum(widths[:index]) + widths[index] / 2
        centres = _icon_centres(role, min(count, ICONS_PER_TIER_MAX), x)
        if role in ("dns", "cache"):  # Requests consult these, but do not pass them.
            centres = [(x, max(y / 2 - 4, 4)) for _, y in centres]
            links += product(request_path[-1], centres)
        else:
            request_path.append(centres)
        if role in ("validator", "database"):
            links += combinations(centres, 2)
        size = 3.5 if count > 7 or role == "dns" else 6
        outlines = [part for at in centres for part in _icon(role, at, size)]
        icons.append(Shape(outlines, colour if role else GREY))
        _add_caption(canvas, caption, x, widths[index])
    for sources, destinations in pairwise(request_path):
        links += product(sources, destinations)
    canvas.shapes = [Shape(links, GREY, 0.8, 0.7), *icons]
    return canvas


def _tier_widths_px(captions: list[str]) -> list[float]:
    """Share the width by the captions' lengths, or by their longest words if there are
    so many tiers that the captions wrap.
    """
    if len(captions) > 4:
        captions = [max(caption.split(), key=len) for caption in captions]
    needs = [text_width_px(caption) + FONT_SIZE_PX for caption in captions]
    return [DIAGRAM_WIDTH_PX * need / sum(needs) for need in needs]


def _add_caption(canvas: Canvas, caption: str, x: float, width_px: float) -> None:
    lines = wrap_text(caption, (width_px - 3) * FONT_SIZE_PX / CAPTION_SIZE_PX)
    for row, line in enumerate(lines):
        y = ICONS_HEIGHT_PX + 12 * (row + 1)
        canvas.height_px = max(canvas.height_px, y + 4)
        canvas.labels.append(
            Label(
                (x, y),
                line,
                "center",
                size_px=CAPTION_SIZE_PX,
                opacity=SOFT_TEXT_OPACITY,
            )
        )


def _icon_centres(role: str, count: int, x: float) -> list[Point]:
    """Arrange validators and large tiers in a ring, and other servers in a column."""
    middle = ICONS_HEIGHT_PX / 2
    if count > 4 or (role == "validator" and count > 2):
        angles = [math.tau * (index + 0.5) / count for index in range(count)]
        return [(x + 28 * math.sin(a), middle + 20 * math.cos(a)) for a in angles]
    spacing = min(20, (ICONS_HEIGHT_PX + 1) / count)
    return [(x, middle + spacing * (i - (count - 1) / 2)) for i in range(count)]


def _icon(role: str, centre: Point, size: float) -> list[list[Point]]:
    """Return the outlines of a person, a database's cylinder or a server's box."""
    x, y = centre
    if not role:
        return [_arc((x, y - 6), 4, 4, 0, 360), _arc((x, y + 8), 8, 9, 180, 360)]
    if role == "database":
        lid = _arc((x, y - size + 2), size + 1, 3, 180, 360)
        return [lid + _arc((x, y + size - 2), size + 1, 3, 0, 180)]
    return [rectangle(x - size - 2, x + size + 2, y - size, y + size)]


def _arc(
    centre: Point, x_radius: float, y_radius: float, start: int, end: int
) -> list[Point]:
    """Return points on an ellipse between two angles, in degrees."""
    x, y = centre
    angles = map(math.radians, range(start, end + 1, 30))
    return [(x + x_radius * math.cos(a), y + y_radius * math.sin(a)) for a in angles]
