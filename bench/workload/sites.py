"""Geographic sites, their round-trip times, and the placement of components on them.

    sites = read_sites(fields.read_tables("site"))
    plan = assign_components_to_sites(sites, target_roles_by_component(spec))
    plan.site_by_component["db2"], plan.explanation

`cities.toml` lists round-trip times between well-known cities, with their source. A
scenario may also give its own times. By default, components are placed as a good
operator would place them. The primary database is at the site nearest to the customers
on average, and its standbys are at other sites. Edge servers and validators are each at
a different site.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from importlib.resources import files
from itertools import cycle, islice
from typing import Any

from chandlery.bench.errors import BenchError, BenchFieldReader
from chandlery.common.documents import parse_toml
from chandlery.common.settings import format_redacted_value, suggest_closest_name

CITIES_FILE = "cities.toml"
SITES_MAX = 12
ROUND_TRIP_MS_MAX = 1000.0
SITE_FIELD_NAMES = ("name", "share", "utc_offset_h", "round_trips_ms", "holds")
DATABASE_ROLE = "database"
VALIDATOR_ROLE = "validator"
EDGE_ROLE = "edge"
BALANCER_ROLE = "balancer"
DNS_ROLE = "dns"
FOLLOWER_ROLE = "follower"
# "primary" is not a component of its own, but a role that one of the databases holds.
PRIMARY_ROLE = "primary"


@dataclass(frozen=True, slots=True)
class Site:
    """A region with clients and machines. A scenario has no sites, or 2 to 12."""

    name: str
    """The site's unique name. For a city listed in `bench/workload/cities.toml`, the
    time zone and round-trip times are already known. Required.
    """
    share: float
    """The site's share of the clients, relative to the other sites. The default is 1.
    """
    utc_offset_h: float
    """The site's offset from UTC in hours, from -12 to 14. It shifts the daily load
    curve of the site's clients. The default is the city's offset, or 0.
    """
    round_trips_ms: tuple[float, ...]
    """The round-trip time to each site, at most 1,000 ms. In a scenario file, write a
    table keyed by site name, such as `{tokyo = 230}`.
    """
    holds: tuple[str, ...] = ()
    """The components or roles to put at this site, overriding automatic placement."""


@dataclass(frozen=True, slots=True)
class ComponentToSiteAssignment:
    """The index of each component's site, and an explanation of the placement."""

    site_by_component: dict[str, int]
    explanation: str


@cache
def load_known_cities() -> Mapping[str, Mapping[str, Any]]:
    """Return the shipped cities, with time zones, coordinates and round-trip times."""
    path = files("chandlery.bench.workload") / CITIES_FILE
    return parse_toml(path.read_text(encoding="utf-8"), CITIES_FILE)


def site_toml_for_cities(names: str) -> str:
    """Convert a `--sites` value to a scenario's `[[site]]` tables in TOML. Raises
    BenchError for an unknown city.
    """
    city_names = [name.strip().lower() for name in names.split(",")]
    for name in city_names:
        if name not in load_known_cities():
            raise BenchError(
                f"--sites: there is no city {format_redacted_value(name)}; define it "
                "as a [[site]] in a scenario, or choose from: "
                f"{', '.join(load_known_cities())}"
                f"{suggest_closest_name(name, load_known_cities())}"
            )
    return "".join(f'\n[[site]]\nname = "{name}"\n' for name in city_names)


def parse_sites_option(names: str) -> tuple[Site, ...]:
    """Parse a `--sites` value."""
    document = parse_toml(site_toml_for_cities(names), "--sites")
    return read_sites(BenchFieldReader(document, "--sites").read_tables("site"))


def read_sites(tables: Iterable[BenchFieldReader]) -> tuple[Site, ...]:
    """Read a scenario's sites. Raises BenchError if a round-trip time is unknown."""
    sites = []
    rtt_tables = []
    for table in tables:
        table.declare_field_names(SITE_FIELD_NAMES)
        name = table.read_string("name")
        city = load_known_cities().get(name, {})
        offset_h = table.read_number(
            "utc_offset_h", city.get("utc_offset_h", 0.0), low=-12.0, high=14.0
        )
        share = table.read_number("share", 1.0, low=0.0, high=1e6)
        sites.append(Site(name, share, offset_h, (), table.read_strings("holds", ())))
        rtt_tables.append(_read_round_trips(table))
        table.reject_unknown_fields()
    names = [site.name for site in sites]
    if not 2 <= len(names) <= SITES_MAX or len({*names}) < len(names):
        raise BenchError(
            f"[[site]]: define 2 to {SITES_MAX} sites, each with its own name"
        )
    if not any(site.share for site in sites):
        raise BenchError("[[site]]: at least one site needs a share above 0")
    declared_rtts = {
        frozenset((name, other)): ms
        for name, rtts in zip(names, rtt_tables, strict=True)
        for other, ms in rtts.items()
    }
    for pair in declared_rtts:
        if unknown := pair - {*names}:
            raise BenchError(
                f"[[site]].round_trips_ms: {format_redacted_value(min(unknown))} is "
                "not a site of this scenario"
            )
    return tuple(
        replace(
            site,
            round_trips_ms=tuple(
                _round_trip_ms(site.name, o, declared_rtts) for o in names
            ),
        )
        for site in sites
    )


def _read_round_trips(table: BenchFieldReader) -> dict[str, float]:
    if not table.has_field("round_trips_ms"):
        return {}
    rtt_table = table.read_table("round_trips_ms")
    names = table.read_raw_value("round_trips_ms")
    return {name: rtt_table.read_number(name, high=ROUND_TRIP_MS_MAX) for name in names}


def _round_trip_ms(
    site: str, other: str, declared_rtts: Mapping[frozenset[str], float]
) -> float:
    if site == other:
        return 0.0
    if (ms := declared_rtts.get(frozenset((site, other)))) is not None:
        return ms
    for source, destination in ((site, other), (other, site)):
        known_rtts = load_known_cities().get(source, {}).get("round_trips_ms", {})
        if destination in known_rtts:
            return float(known_rtts[destination])
    raise BenchError(
        f"[[site]]: the round-trip time between {format_redacted_value(site)} and "
        f"{format_redacted_value(other)} is unknown; set it in round_trips_ms of "
        f"either site. The known cities are: {', '.join(load_known_cities())}"
    )


def lowest_latency_site(sites: Sequence[Site]) -> int:
    """Return the site with the lowest mean round-trip time to all customers."""
    return choose_lowest_latency_sites(sites, 1)[0]


def choose_lowest_latency_sites(sites: Sequence[Site], count: int) -> list[int]:
    """Choose `count` sites so that the mean round-trip time from a customer to the
    nearest chosen site is low. Sites are added greedily, so the result for a smaller
    `count` is a prefix of the result for a larger one.
    """
    site_indices: list[int] = []
    for _ in range(min(count, len(sites))):
        remaining = [
            number for number in range(len(sites)) if number not in site_indices
        ]
        site_indices.append(
            min(remaining, key=lambda n: _mean_round_trip_ms(sites, [*site_indices, n]))
        )
    return site_indices


def _mean_round_trip_ms(sites: Sequence[Site], entry_sites: Sequence[int]) -> float:
    """Return the share-weighted sum of the round-trip times to the nearest entry site.
    Shares need not add up to 1, so this is only proportional to the mean.
    """
    return sum(s.share * min(s.round_trips_ms[n] for n in entry_sites) for s in sites)


def sites_by_distance(sites: Sequence[Site], site: int) -> list[int]:
    """Return the indices of all sites, sorted by round-trip time from `site`."""
    return sorted(range(len(sites)), key=lambda n: sites[site].round_trips_ms[n])


def assign_components_to_sites(
    sites: Sequence[Site], roles: Mapping[str, str]
) -> ComponentToSiteAssignment:
    """Assign a target's components to sites. `roles` maps components to roles."""
    centre = lowest_latency_site(sites)
    other_sites = sites_by_distance(sites, centre)[1:]
    by_role: dict[str, list[str]] = {}
    for name, role in roles.items():
        if role != PRIMARY_ROLE:
            by_role.setdefault(role, []).append(name)
    site_of: dict[str, int] = {}
    is_regional = len(by_role.get(BALANCER_ROLE, ())) > 1 and DNS_ROLE in by_role
    for role, names in by_role.items():
        site_numbers: Iterable[int] = cycle([centre])
        if role == DATABASE_ROLE:
            site_numbers = [centre, *islice(cycle(other_sites), len(names) - 1)]
        elif role == VALIDATOR_ROLE:
            site_numbers = cycle(choose_lowest_latency_sites(sites, len(names)))
        # Followers go first to the sites that have no validator.
        elif role == FOLLOWER_ROLE:
            ranked = cycle(choose_lowest_latency_sites(sites, len(sites)))
            site_numbers = islice(ranked, len(by_role.get(VALIDATOR_ROLE, ())), None)
        # Put edge servers at sites other than the load balancer's site.
        elif role == EDGE_ROLE:
            site_numbers = cycle(choose_lowest_latency_sites(sites, 1 + len(names))[1:])
        # Alternate between two sites: the site nearest to the customers on average, and
        # the site of the first standby database.
        elif is_regional:
            site_numbers = cycle([centre, other_sites[0]])
        site_of |= dict(zip(names, site_numbers, strict=False))
    overrides = _explicit_placements(sites, roles)
    return ComponentToSiteAssignment(
        site_of | overrides,
        _explain_placement(sites, by_role, site_of | overrides, overrides),
    )


def _explicit_placements(
    sites: Sequence[Site], roles: Mapping[str, str]
) -> dict[str, int]:
    """Return the site index of each component that the scenario places explicitly. A
    placement by component name overrides a placement by role.
    """
    site_of: dict[str, int] = {}
    for by_role in (True, False):
        for number, site in enumerate(sites):
            for name, role in roles.items():
                if role != PRIMARY_ROLE and (role if by_role else name) in site.holds:
                    site_of[name] = number
    return site_of


def _explain_placement(
    sites: Sequence[Site],
    by_role: Mapping[str, Sequence[str]],
    site_of: Mapping[str, int],
    overrides: Mapping[str, int],
) -> str:
    def sites_of(names: Iterable[str]) -> str:
        *others, last = dict.fromkeys(sites[site_of[name]].name for name in names)
        return f"{', '.join(others)} and {last}" if others else last

    if overrides:
        placements = (
            f"{name} in {sites[index].name}" for name, index in site_of.items()
        )
        return f"The scenario places {', '.join(placements)}."
    if validators := by_role.get(VALIDATOR_ROLE):
        followers = by_role.get(FOLLOWER_ROLE)
        reads = f" Followers in {sites_of(followers)} serve reads." if followers else ""
        if len(validators) == 1:
            return f"The only validator is in {sites_of(validators)}.{reads}"
        return (
            f"The validators are spread over {sites_of(validators)}, so that a site "
            f"outage hits as few as possible. Clients use the nearest validator.{reads}"
        )
    balancers = by_role.get(BALANCER_ROLE, ())
    if len({site_of[name] for name in balancers}) > 1:
        quorum = (
            "so the shop survives the loss of any one site"
            if len(sites) > 2
            else "so orders stop without the second site: a quorum needs a third one"
        )
        return (
            f"Load balancers and web servers are in {sites_of(balancers)}, with DNS "
            f"failover. The database nodes are in {sites_of(by_role[DATABASE_ROLE])}, "
            f"{quorum}."
        )
    centre = sites[lowest_latency_site(sites)].name
    primary, *standbys = by_role.get(DATABASE_ROLE, [""])
    subject = "The web servers and the database are" if primary else "The server is"
    if standbys:
        subject = "The web servers and the primary database are"
    explanation = f"{subject} in {centre}, the site nearest to the clients on average. "
    if standbys:
        explanation += (
            f"The standbys are in {sites_of(standbys)}, so an acknowledged write "
            "survives the loss of any one site"
        )
    else:
        explanation += "Losing that site loses the data"
    if edges := by_role.get(EDGE_ROLE):
        explanation += f". Edge caches in {sites_of(edges)} serve what may be cached"
    return f"{explanation}."
