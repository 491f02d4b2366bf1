"""Parses the target names that users type.

    single, replicated, cdn, ...   a local centralized topology
    horizontal-web-4               a topology with four web servers
    replicated-web-4-replicas-3    a topology with four web servers and three standbys
    single-size-2                  any local target with twice the CPU per server
    cached-dbsize-2                a topology with twice the CPU per database server
    single-nobackup                any local target without the scenario's backups
    validators-4                   a local chain with four validators
    validators-4-followers-2       the chain with two followers that serve the reads
    validators-4-blocks-250ms      the chain with at most one block every 250 ms
    validators-4-pyevm, -native    the chain with that executor
    validators-4-plain             the chain without TLS between validators
    validators-4-proven            the chain with clients that verify responses
    validators-4-detect-20s        the chain with a failure detection timeout of 20 s
    replicated-detect-20s          a topology with that timeout
    replicated-detect-3s           an experiment that lifts Patroni's minimum of 20 s
    redundant@old                  a local target as a variant, so that it can run twice
    synthetic                      a test target with known latencies and errors
    chain=URL                      any JSON-RPC endpoint: anvil, geth, Besu, chandlery
    chain=URL,URL,...              several nodes of one chain
    central=FILE                   a remote centralized shop, by its descriptor
    chain=FILE                     a remote chain, by its descriptor
    service=URL,URL,...            the service of a user's workload, already running

A remote target may be given a name: `besu:chain=URL`.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from chandlery.bench.clients.control import make_primary_db_lookup
from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import (
    COMPONENTS_BY_TOPOLOGY,
    FOLLOWER,
    GUEST_ROLES_BY_TOPOLOGY,
    PRIMARY,
    STANDBY,
    STANDBYS_MAX,
    WEB_SERVERS_MAX,
    RoleByComponent,
    load_descriptor,
    normalize_node_url,
)
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.scenario import ExternalChain
from chandlery.bench.workload.variants import (
    VARIANT_NAME_PATTERN,
    VARIANT_NAME_RULE,
    VARIANT_SEPARATOR,
    base_target_name,
    variant_name,
)
from chandlery.common.documents import UnreadableInputError
from chandlery.common.endpoints import parse_endpoint_url
from chandlery.common.processes.children import explain_why_shell_is_needed
from chandlery.common.redaction import redact_url, redact_urls_in_text
from chandlery.common.settings import format_redacted_value, suggest_closest_name

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Site

CENTRAL_RUNGS = (
    "single",
    "database",
    "vertical",
    "horizontal",
    "replicated",
    "cached",
    "cdn",
    "redundant",
    "multi-region",
    "three-servers",
)
"""The names of the centralized topologies that can be benchmark targets."""
SCALING_SUFFIX_PATTERN = re.compile(
    r"-(web|replicas|followers|size|dbsize)-([0-9]{1,9})(?=-|$)"
)
NO_BACKUP_SUFFIX_PATTERN = re.compile(r"-nobackup(?=-|$)")
SERVER_CPU_MULTIPLIER_MAX = 64
BLOCK_TIME_SUFFIX_PATTERN = re.compile(r"-blocks-([0-9]{1,9})ms(?=-|$)")
BLOCK_TIME_MS_MIN, BLOCK_TIME_MS_MAX = 200, 3_600_000  # the limits of `network up`
LOCAL_CHAIN_TARGET_PATTERN = re.compile(
    r"validators-([1-9][0-9]*)((?:-(?:pyevm|native|plain|proven))*)"
)
PROVEN_READS_OPTION = "proven"
VALIDATORS_MAX = 64  # the same limit as in `chandlery init`
DETECTION_TIMEOUT_SUFFIX_PATTERN = re.compile(r"(.+)-detect-([1-9][0-9]{0,3})s")
# The shortest failure detection timeout, in seconds, that each topology supports.
# Topologies without health checks are not listed.
MIN_DETECTION_TIMEOUT_S_BY_TOPOLOGY = {
    "horizontal": 1,
    **dict.fromkeys(("replicated", "cached", "cdn", "redundant", "multi-region"), 3),
    "three-servers": 3,
}
DETECTION_TIMEOUT_S_MAX = 600
REMOTE_TARGET_PATTERN = re.compile(
    r"(?:([a-zA-Z0-9][a-zA-Z0-9.-]{0,39}):)?(chain|central|service)=(.+)"
)
# Matches HOST:PORT, which is a URL that lacks its http:// prefix.
HOST_PORT_PATTERN = re.compile(r"[\w.-]+:[0-9]+(,.*)?")
_TARGET_NAME_SUFFIXES_HINT = (
    " (a name may end in -web-N, -replicas-N, -followers-N, -size-N, -dbsize-N, "
    "-blocks-Nms, -nobackup and -detect-Ns)"
)


@dataclass(frozen=True, slots=True)
class TargetSpec:
    """One benchmark target, as `--target` selects it.

    `text` is the argument as given, and `name` is the target's name in reports. `kind`
    is "synthetic", "central" or "validators" for a local target. It is "url" or
    "descriptor" for a remote one, whose file or comma-separated URLs are in
    `remote_location`. `detection_timeout_s` is the failure detection timeout, or 0 for
    the default. `external_chain_settings` holds what the scenario says about a remote
    chain. `web` and `replicas` are the numbers of web servers and standby databases, or
    0 for the topology's default. `size` multiplies each server's CPU allowance, in runs
    that set allowances, and `dbsize` further multiplies that of the database servers.
    `block_time_ms` is a chain's block time, or 0 for blocks on demand. `application` is
    the user's application that runs instead of the shop. `has_backup` is None until the
    scenario decides it, unless the name does.
    """

    text: str
    name: str
    kind: str
    remote_location: str = ""
    validator_count: int = 0
    options: tuple[str, ...] = ()
    accounts_file: str = ""
    detection_timeout_s: int = 0
    external_chain_settings: ExternalChain | None = None
    web: int = 0
    replicas: int = 0
    followers: int = 0
    size: int = 1
    block_time_ms: int = 0
    application: UserApplication | None = field(default=None, repr=False)
    dbsize: int = 1
    has_backup: bool | None = None

    @property
    def backend(self) -> str:
        """The backend, "chain" or "central". It is "" for the synthetic target."""
        if self.is_remote:
            match = REMOTE_TARGET_PATTERN.fullmatch(self.text)
            return "chain" if match is None or match[2] == "chain" else "central"
        return {"validators": "chain", "central": "central"}.get(self.kind, "")

    @property
    def is_service_url(self) -> bool:
        """Whether the target is a user's service that is given by URL."""
        return self.kind == "url" and self.backend == "central"

    @property
    def topology(self) -> str:
        """The name of a local centralized topology, without counts or a timeout."""
        text = NO_BACKUP_SUFFIX_PATTERN.sub("", base_target_name(self.text))
        return SCALING_SUFFIX_PATTERN.sub("", text.partition("-detect-")[0])

    @property
    def variant(self) -> str:
        """The name after `@` in a local target's name, or ""."""
        return variant_name(self.name)

    @property
    def redacted_text(self) -> str:
        """The `--target` argument with URL secrets hidden, safe to store or print."""
        redacted_urls = ",".join(map(redact_url, self.remote_location.split(",")))
        if self.kind != "url" or redacted_urls == self.remote_location:
            return self.text
        return f"{self.text.partition('=')[0]}={redacted_urls}"

    @property
    def is_remote(self) -> bool:
        """Whether the target runs elsewhere, so the run neither starts nor stops it."""
        return self.kind in ("url", "descriptor")


def parse_target(text: str) -> TargetSpec:
    """Parse a `--target` value. Raises BenchError, listing valid ones, if it is
    unknown.
    """
    # In a URL, the same character follows the credentials.
    if VARIANT_SEPARATOR in text and not re.search("[:=]", text):
        return _parse_variant(text)
    if (
        match := DETECTION_TIMEOUT_SUFFIX_PATTERN.fullmatch(text)
    ) and not REMOTE_TARGET_PATTERN.fullmatch(text):
        return _apply_detection_timeout_suffix(
            text, parse_target(match[1]), int(match[2])
        )
    if NO_BACKUP_SUFFIX_PATTERN.search(text) and "=" not in text:
        return _parse_without_backup(text)
    if SCALING_SUFFIX_PATTERN.search(text) and not REMOTE_TARGET_PATTERN.fullmatch(
        text
    ):
        return _parse_with_scaling_suffixes(text)
    if (
        match := BLOCK_TIME_SUFFIX_PATTERN.search(text)
    ) and not REMOTE_TARGET_PATTERN.fullmatch(text):
        return _parse_with_block_time_suffix(text, int(match[1]))
    if text == "synthetic":
        return TargetSpec(text, text, "synthetic")
    if text in CENTRAL_RUNGS:
        return TargetSpec(text, text, "central")
    if match := LOCAL_CHAIN_TARGET_PATTERN.fullmatch(text):
        return _make_local_chain_spec(
            text, int(match[1]), tuple(match[2].split("-")[1:])
        )
    if match := REMOTE_TARGET_PATTERN.fullmatch(text):
        return _parse_remote_target(text, match[1], match[2], match[3])
    known_names = [*CENTRAL_RUNGS, "validators-N", "synthetic"]
    raise BenchError(
        f"there is no target {format_redacted_value(text)}; there are: "
        f"{', '.join(known_names)}, "
        f"chain=URL, service=URL, chain=DESCRIPTOR and central=DESCRIPTOR"
        f"{suggest_closest_name(text, known_names)}"
        f"{_TARGET_NAME_SUFFIXES_HINT if re.search('-[a-z]+-?[0-9]', text) else ''}"
    )


def explain_incompatible_targets(specs: Iterable[TargetSpec]) -> list[str]:
    """Return one message for each target that cannot run its application."""
    reasons = {spec.name: _explain_incompatible_target(spec) for spec in specs}
    return [f"{name}: {reason}" for name, reason in reasons.items() if reason]


def _explain_incompatible_target(spec: TargetSpec) -> str:
    if spec.application is None:
        return "service=URL needs --workload FILE" if spec.is_service_url else ""
    if spec.kind == "synthetic":
        return "this target only imitates the shop, so it cannot run a workload"
    if spec.kind != "central":
        return ""
    if not spec.application.command:
        return (
            "the workload has no command that starts its service; set `command` in "
            "its ServiceWorkload class, or use --target service=URL"
        )
    for name, command in spec.application.commands.items():
        if reason := explain_why_shell_is_needed(command):
            return f"the service's {name} {reason}"
    return ""


def upgrade_targets_to_multi_region(texts: Iterable[str]) -> tuple[str, ...]:
    """Replace `redundant` and `three-servers` with `multi-region` in target names. This
    is used with `--sites`, so that the centralized shop spans sites as the chain does.
    """
    pattern = r"^(redundant|three-servers)(?=$|@|-[a-z]+-[0-9][^:]*$)"
    return tuple(dict.fromkeys(re.sub(pattern, "multi-region", t) for t in texts))


def is_local_target(text: str) -> bool:
    """Return whether `text` names a valid target that the benchmark starts itself."""
    try:
        return not parse_target(text).is_remote
    except BenchError:
        return False


def _parse_variant(text: str) -> TargetSpec:
    """Parse a name such as `redundant@old`."""
    spec = parse_target(base_target_name(text))
    if not VARIANT_NAME_PATTERN.fullmatch(variant_name(text)):
        raise BenchError(
            f"{spec.name}@VARIANT: the variant comes last, and has {VARIANT_NAME_RULE}"
        )
    return replace(spec, text=text, name=text)


def _parse_without_backup(text: str) -> TargetSpec:
    """Parse a name such as `single-nobackup`."""
    spec = parse_target(NO_BACKUP_SUFFIX_PATTERN.sub("", text, count=1))
    if spec.has_backup is not None or spec.detection_timeout_s:
        raise BenchError(f"'{text}': -nobackup comes once, and before -detect-Ns")
    return replace(spec, text=text, name=text, has_backup=False)


def _apply_detection_timeout_suffix(
    text: str, spec: TargetSpec, seconds: int
) -> TargetSpec:
    """Return the target with its failure detection timeout set."""
    shortest_s = MIN_DETECTION_TIMEOUT_S_BY_TOPOLOGY.get(spec.topology, 1)
    has_timeout = (
        spec.kind == "validators"
        or spec.topology in MIN_DETECTION_TIMEOUT_S_BY_TOPOLOGY
    )
    if not has_timeout or spec.detection_timeout_s:
        raise BenchError(f"'{text}': {spec.text} has no detection timer to set")
    if spec.kind == "central" and not shortest_s <= seconds <= DETECTION_TIMEOUT_S_MAX:
        raise BenchError(
            f"'{text}': {spec.text} supports detection timeouts from {shortest_s} to "
            f"{DETECTION_TIMEOUT_S_MAX} s"
        )
    return replace(spec, text=text, name=text, detection_timeout_s=seconds)


def _parse_with_block_time_suffix(text: str, block_time_ms: int) -> TargetSpec:
    """Parse a name such as `validators-4-blocks-250ms`."""
    spec = parse_target(BLOCK_TIME_SUFFIX_PATTERN.sub("", text, count=1))
    if spec.kind != "validators" or spec.block_time_ms:
        raise BenchError(f"'{text}': only a chain takes -blocks-Nms, and only once")
    if not BLOCK_TIME_MS_MIN <= block_time_ms <= BLOCK_TIME_MS_MAX:
        raise BenchError(
            f"'{text}': -blocks-Nms must be between {BLOCK_TIME_MS_MIN} and "
            f"{BLOCK_TIME_MS_MAX}"
        )
    return replace(spec, text=text, name=text, block_time_ms=block_time_ms)


def _parse_with_scaling_suffixes(text: str) -> TargetSpec:
    """Parse a name with counts, such as `replicated-web-4-replicas-3`."""
    spec = parse_target(SCALING_SUFFIX_PATTERN.sub("", text))
    if spec.detection_timeout_s:
        raise BenchError(
            f"'{text}': -detect-{spec.detection_timeout_s}s must come last"
        )
    counts: dict[str, Any] = {}
    for count_name, digits in SCALING_SUFFIX_PATTERN.findall(text):
        if count_name in counts:
            raise BenchError(f"'{text}' has -{count_name}-N twice")
        if reason := _explain_unsupported_scaling(spec, count_name):
            raise BenchError(f"'{text}': {reason}")
        low, high = {
            "web": (1, WEB_SERVERS_MAX),
            "replicas": (2, STANDBYS_MAX),
            "followers": (1, VALIDATORS_MAX - spec.validator_count),
            "size": (1, SERVER_CPU_MULTIPLIER_MAX),
            "dbsize": (1, SERVER_CPU_MULTIPLIER_MAX),
        }[count_name]
        counts[count_name] = int(digits)
        if not low <= counts[count_name] <= high:
            raise BenchError(
                f"'{text}': -{count_name}-N must be between {low} and {high}"
            )
    return replace(spec, text=text, name=text, **counts)


def _explain_unsupported_scaling(spec: TargetSpec, count_name: str) -> str:
    """Return why a target cannot take the count `count_name`, or "" if it can."""
    roles = target_roles_by_component(spec).values()
    if count_name in ("web", "replicas") and spec.topology in GUEST_ROLES_BY_TOPOLOGY:
        return f"{spec.text} has a fixed size; try redundant-{count_name}-N"
    if count_name == "web" and "balancer" not in roles:
        return f"{spec.text} has no load balancer; try horizontal-web-N"
    if count_name == "replicas" and PRIMARY not in roles:
        return f"{spec.text} has no standby databases; try replicated-replicas-N"
    if count_name == "dbsize" and "database" not in roles:
        return f"{spec.text} has no database server; try {spec.text}-size-N"
    if count_name == "followers" and spec.kind != "validators":
        return "only a chain has followers; try validators-4-followers-N"
    if count_name == "followers" and PROVEN_READS_OPTION in spec.options:
        return "the gateway chooses its own nodes, so followers cannot take the reads"
    if count_name == "followers" and spec.validator_count == VALIDATORS_MAX:
        return f"at most {VALIDATORS_MAX} nodes run here"
    return ""


def _make_local_chain_spec(
    text: str, validators: int, options: tuple[str, ...]
) -> TargetSpec:
    if validators > VALIDATORS_MAX:
        raise BenchError(f"'{text}': at most {VALIDATORS_MAX} validators run here")
    if len({*options} - {"plain", PROVEN_READS_OPTION}) > 1:
        raise BenchError(f"'{text}' names two executors: it can have one")
    return TargetSpec(
        text, text, "validators", validator_count=validators, options=options
    )


def _parse_remote_target(
    text: str, name: str | None, backend: str, location: str
) -> TargetSpec:
    path = Path(location)
    if backend == "service":
        return _parse_url_target(text, name, backend, location)
    if not path.is_file():
        if "://" in location or HOST_PORT_PATTERN.fullmatch(location):
            return _parse_url_target(text, name, backend, location)
        raise BenchError(
            f"'{text}': {path} is not a file; name a descriptor.json or URL"
        )
    default_name = re.sub(r"[^a-zA-Z0-9.-]", "-", path.resolve().parent.name)
    return TargetSpec(
        text, name or f"{backend}-{default_name}", "descriptor", str(path)
    )


def _parse_url_target(
    text: str, name: str | None, backend: str, url_list: str
) -> TargetSpec:
    """Parse a target that is given as comma-separated node URLs."""
    try:
        urls = [
            normalize_node_url(parse_endpoint_url(url)) for url in url_list.split(",")
        ]
    except UnreadableInputError as error:
        raise BenchError(f"{backend}=URL: {error}") from None
    if backend == "central":
        raise BenchError(
            f"'{redact_urls_in_text(text)}': a central target is named by its "
            "descriptor.json, "
            "with its admin.json in the same folder; for a workload, use service=URL"
        )
    if len({url.rstrip("/") for url in urls}) < len(urls):
        raise BenchError(f"'{redact_urls_in_text(text)}' names a node twice")
    host_port = urlsplit(urls[0]).netloc.rpartition("@")[2]
    default_name = f"{backend}-{re.sub(r'[^a-zA-Z0-9.-]', '-', host_port)}"
    return TargetSpec(text, name or default_name, "url", ",".join(urls))


def parse_targets(texts: tuple[str, ...]) -> list[TargetSpec]:
    """Parse the targets of a run, which must have distinct names."""
    specs = [parse_target(text) for text in texts]
    names = [spec.name for spec in specs]
    for name in names:
        if names.count(name) > 1:
            raise BenchError(
                f"two targets are called '{name}'; name them: one:chain=URL, "
                "or single@one"
            )
    return specs


def parse_local_targets(texts: tuple[str, ...]) -> list[TargetSpec]:
    """Parse targets that must be local, because faults will be injected into them."""
    specs = parse_targets(texts)
    for spec in specs:
        if spec.is_remote:
            raise BenchError(
                f"{spec.name} runs elsewhere: this is for targets that are started here"
            )
    return specs


def target_roles_by_component(spec: TargetSpec) -> RoleByComponent:
    """Map a target's component names to their roles. The result is empty for a target
    given by URL. Raises BenchError if the target's descriptor file cannot be read.
    """
    match spec.kind:
        case "central":
            components = COMPONENTS_BY_TOPOLOGY[spec.topology]
            if spec.replicas:
                components = _scale_components_of_role(
                    components, "database", "db", spec.replicas + 1
                )
            return (
                _scale_components_of_role(components, "web", "app", spec.web)
                if spec.web
                else components
            )
        case "validators":
            roles = ["validator"] * spec.validator_count + [FOLLOWER] * spec.followers
            return {f"node{n}": role for n, role in enumerate(roles, start=1)}
        case "synthetic":
            return {"server": "server"}
        case "descriptor":
            return _descriptor_components(Path(spec.remote_location))
    return {}


def server_sizes(spec: TargetSpec) -> dict[str, int]:
    """Return each server's CPU allowance, as a multiple of the standard size."""
    return {
        name: spec.size * (spec.dbsize if role == "database" else 1)
        for name, role in target_roles_by_component(spec).items()
        if role != PRIMARY
    }


def _scale_components_of_role(
    components: RoleByComponent, role: str, prefix: str, count: int
) -> RoleByComponent:
    """Replace the components of one role with `count` numbered ones, in their place."""
    updated: dict[str, str] = {}
    for name, old_role in components.items():
        names = (
            [f"{prefix}{n + 1}" for n in range(count)] if old_role == role else [name]
        )
        updated |= dict.fromkeys(names, old_role)
    return updated


def describe_site_placements(
    sites: "Sequence[Site]", specs: Iterable[TargetSpec]
) -> list[str]:
    """Return one line per target that explains its placement over the sites. Raises
    BenchError if a target cannot span several sites.
    """
    from chandlery.bench.faults.devices import why_no_preload_library
    from chandlery.bench.workload.sites import assign_components_to_sites

    lines = []
    for spec in specs:
        if spec.is_remote:
            raise BenchError(
                f"{spec.name} runs elsewhere, so it cannot be spread over sites"
            )
        if PROVEN_READS_OPTION in spec.options:
            raise BenchError(f"{spec.name}: its one gateway cannot serve several sites")
        placement = assign_components_to_sites(sites, target_roles_by_component(spec))
        lines.append(f"{spec.name}: {placement.explanation}")
    if (reason := why_no_preload_library()) is not None:
        raise BenchError(f"sites cannot be emulated here: {reason}")
    return lines


def _descriptor_components(path: Path) -> RoleByComponent:
    descriptor = load_descriptor(path)
    if descriptor.control is None:
        return {}
    roles = {component.name: component.role for component in descriptor.components}
    return (
        roles
        if make_primary_db_lookup(path.parent) is None
        else {**roles, PRIMARY: PRIMARY}
    )


def distinct_component_roles(all_parts: Iterable[RoleByComponent]) -> list[str]:
    """Return the distinct component roles of several targets, sorted."""
    roles = {role for role_map in all_parts for role in role_map.values()}
    return sorted(roles | {STANDBY} if PRIMARY in roles else roles)


def spec_with_detection_timeout(spec: TargetSpec, seconds: int) -> TargetSpec | None:
    """Return the target with its failure detection timeout set to `seconds`.

    0 leaves the target unchanged. Returns None if the target has no adjustable timeout.
    Raises BenchError if the value is out of range.
    """
    if not seconds:
        return spec
    if spec.is_remote:
        return None
    base_spec = parse_target(base_target_name(spec.text).partition("-detect-")[0])
    if (
        base_spec.kind != "validators"
        and base_spec.topology not in MIN_DETECTION_TIMEOUT_S_BY_TOPOLOGY
    ):
        return None
    new_spec = parse_target(f"{base_spec.text}-detect-{seconds}s")
    return replace(new_spec, application=spec.application)
