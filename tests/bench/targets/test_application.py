"""Tests of targets that run a user's application instead of the shop."""

import json
import os
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.logs import APPLICATION, POSTGRESQL, read_logs
from chandlery.bench.commands.workload_options import (
    WorkloadOptions,
    apply_workload_to_targets,
    load_chosen_workload,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.targets import application as applications
from chandlery.bench.targets.application import (
    executable_required_by_service,
    pack_service,
    unpack_service,
)
from chandlery.bench.targets.launch import Launcher, up_command
from chandlery.bench.targets.processes import ChildProcess, TargetError
from chandlery.bench.targets.remote import apply_accounts_file_to_targets, make_launcher
from chandlery.bench.targets.spec import (
    TargetSpec,
    explain_incompatible_targets,
    parse_target,
    parse_targets,
    spec_with_detection_timeout,
)
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports

EXAMPLE = Path(__file__).parents[3] / "examples/tokens/workload.py"
SERVICE = UserApplication(Path(), ("node", "server.js"))


def target(text: str, application: UserApplication | None = SERVICE) -> TargetSpec:
    return replace(parse_target(text), application=application)


@pytest.mark.parametrize(
    ("text", "application", "reason"),
    [
        ("cached", replace(SERVICE, prepare=("a", "&&", "b")), "prepare has '&&'"),
        ("cdn-web-3", replace(SERVICE, worker=("a", "|", "b")), "worker has '|"),
        ("synthetic", SERVICE, "cannot run a workload"),
        ("single", UserApplication(Path()), "no command"),
        ("single", UserApplication(Path(), ("migrate", "&&", "serve")), "sh -c"),
        ("service=http://127.0.0.1:1", None, "--workload"),
    ],
)
def test_target_that_cannot_run_the_user_supplied_app_is_rejected(
    text: str, application: UserApplication | None, reason: str
) -> None:
    (error,) = explain_incompatible_targets(
        [target(text, application), target("redundant")]
    )
    assert reason in error


@pytest.mark.parametrize(
    ("text", "world"),
    [
        ("multi-region", "central"),
        ("validators-4", "chain"),
        ("besu:chain=http://127.0.0.1:1", "chain"),
        ("api:service=http://127.0.0.1:1,http://127.0.0.1:2", "central"),
    ],
)
def test_backend_type_is_derived_from_the_target_name(text: str, world: str) -> None:
    assert target(text).backend == world


def test_target_keeps_its_user_supplied_app_when_the_detection_timeout_changes() -> (
    None
):
    timed = spec_with_detection_timeout(target("redundant"), 20)
    assert timed is not None
    assert (timed.detection_timeout_s, timed.application) == (20, SERVICE)


def test_secrets_in_a_target_url_or_start_command_are_redacted(tmp_path: Path) -> None:
    by_url = target("service=http://user:marked@127.0.0.1:1/marked")
    by_command = target("single", UserApplication(tmp_path, ("KEY=marked", "serve")))
    child = ChildProcess(up_command(by_command, tmp_path), tmp_path / "log")
    assert (
        "marked"
        not in by_url.redacted_text
        + by_url.name
        + child.command_line
        + repr(by_command)
    )


async def test_external_http_target_gets_one_endpoint_per_listed_url(
    tmp_path: Path,
) -> None:
    with (
        socket.create_server((LOOPBACK_HOST, 0)) as first,
        socket.create_server((LOOPBACK_HOST, 0)) as second,
    ):
        urls = [
            f"http://{LOOPBACK_HOST}:{s.getsockname()[1]}/v1" for s in (first, second)
        ]
        launcher = make_launcher(target(f"service={urls[0]}/,{urls[1]}"), tmp_path)
        running = await launcher.start()
        await launcher.stop()
    assert running.descriptor.world == "central"
    assert [endpoint.url for endpoint in running.descriptor.endpoints] == urls
    assert not running.folder.exists()


async def test_unreachable_service_url_is_named_in_the_start_error(
    tmp_path: Path,
) -> None:
    address = f"{LOOPBACK_HOST}:{find_free_ports(1)[0]}"
    launcher = make_launcher(target(f"service=http://{address}"), tmp_path)
    with pytest.raises(TargetError, match=f"{address} accepts no connection"):
        await launcher.start()
    await launcher.stop()


def test_service_archive_keeps_executables_but_omits_virtualenvs_and_git(
    tmp_path: Path,
) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    for name in ("bin/serve", "env/pyvenv.cfg", ".git/HEAD", "runs/1/report.html"):
        (source / name).parent.mkdir(parents=True)
        (source / name).write_text(name)
    (source / "runs/latest").symlink_to("1")
    (source / "bin/serve").chmod(0o755)
    (source / "start").symlink_to("bin/serve")
    unpack_service(pack_service(source), copy)
    assert sorted(path.name for path in copy.rglob("*")) == ["bin", "serve", "start"]
    assert os.access(copy / "start", os.X_OK)


def test_service_archive_omits_key_files_and_benchmark_output(
    tmp_path: Path,
) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    network = ("net/descriptor.json", "net/genesis.json", "net/accounts.json")
    run = ("out/manifest.json", "out/scenario.toml", "out/secrets.json")
    for name in ("keys.json", ".ssh/id_rsa", *network, *run, "app/runs/views.py"):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(name)
    (source / "workload.py").write_text(EXAMPLE.read_text())
    specs = parse_targets(("single", "chain=http://127.0.0.1:1"))
    specs = apply_accounts_file_to_targets(specs, str(source / "app/../keys.json"))
    chosen = load_chosen_workload(WorkloadOptions(source / "workload.py", "serve"))
    application = apply_workload_to_targets(specs, chosen)[0].application
    assert application is not None
    unpack_service(pack_service(application.folder, application.private_files), copy)
    copied = {path.name for path in copy.rglob("*") if path.is_file()}
    assert copied == {"views.py", "workload.py"}


def test_service_archive_rejects_an_outside_symlink_or_an_oversized_folder(
    tmp_path: Path,
) -> None:
    (tmp_path / "shared").symlink_to("..")
    with pytest.raises(BenchError, match="link"):
        pack_service(tmp_path)
    with (tmp_path / "data").open("wb") as file:
        file.truncate(applications.SERVICE_FOLDER_MB_MAX * 10**6 + 1)
    with pytest.raises(BenchError, match="folder of their own"):
        pack_service(tmp_path)


def test_remote_host_must_provide_an_executable_unless_it_is_python_or_bundled(
    tmp_path: Path,
) -> None:
    def needed(*command: str) -> str | None:
        return executable_required_by_service(UserApplication(tmp_path, command))

    (tmp_path / "serve").touch()
    assert needed("MODE=fast", "node", "server.js") == "node"
    assert needed("python", "service.py") is None
    assert needed("./serve") is None
    with pytest.raises(BenchError, match="not among the files"):
        needed(".venv/bin/python", "service.py")


@pytest.mark.system
@pytest.mark.parametrize(
    "topology", ["single", pytest.param("three-servers", marks=pytest.mark.long)]
)
async def test_crashing_service_is_reported_and_logged_without_its_password(
    tmp_path: Path, topology: str
) -> None:
    (tmp_path / "app.py").write_text("import os\nexit(os.environ['DATABASE_URL'])\n")
    spec = target(topology, UserApplication(tmp_path, ("python", "app.py")))
    launcher = Launcher(spec, tmp_path)
    try:
        with pytest.raises(TargetError, match=r"ended with code 1\. Its last output"):
            await launcher.start()
    finally:
        await launcher.stop()
    assert any("://service:***@" in p.read_text() for p in tmp_path.glob("service-*"))
    assert {source for source, _ in read_logs(tmp_path)} == {APPLICATION, POSTGRESQL}


@pytest.mark.system
async def test_chain_for_a_user_supplied_app_has_accounts_but_no_shop_contract(
    tmp_path: Path,
) -> None:
    launcher = Launcher(target("validators-1", UserApplication(tmp_path)), tmp_path)
    try:
        running = await launcher.start()
        assert json.loads((running.folder / "accounts.json").read_text())
        assert not (running.folder / "shop.json").exists()
    finally:
        await launcher.stop()
