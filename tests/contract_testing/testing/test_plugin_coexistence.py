"""Tests that the pytest plugin does not affect projects that do not use it."""

import pytest

pytest_plugins = ("pytester",)

OURS = "chandlery.contract_testing.testing.plugin"
OWN_OPTION = """
def pytest_addoption(parser):
    parser.addoption("--fork-url", default="default")
"""
READS_OWN_OPTION = """
def test_it(request):
    assert request.config.getoption("--fork-url") == {!r}
    assert request.config.getoption("chandlery_fork_url") is None
"""
READS_OUR_OPTION = """
def test_it(request):
    assert request.config.getoption("chandlery_fork_url") == "given"
"""


@pytest.fixture
def project(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> pytest.Pytester:
    """Create a project that loads only the plugins that a test names, in that order."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\npythonpath = .")
    return pytester


def run(project, *words, plugins=(OURS,)):
    return project.runpytest_inprocess(*(f"-p{name}" for name in plugins), *words)


@pytest.mark.parametrize("given", [(), ("--fork-url", "given"), ("--fork-url=given",)])
@pytest.mark.parametrize(
    ("file", "plugins"),
    [
        ("conftest", [OURS]),
        ("tests/conftest", [OURS]),
        ("other", ["other", OURS]),
        ("other", [OURS, "other"]),
    ],
)
def test_plugin_does_not_override_a_user_defined_fork_url_pytest_option(
    project, file, plugins, given
):
    test = READS_OWN_OPTION.format("given" if given else "default")
    project.makepyfile(**{file: OWN_OPTION, "tests/test_it": test})
    run(project, *given, plugins=plugins).assert_outcomes(passed=1)


def test_nested_conftest_can_define_the_fork_url_option(project):
    test = READS_OWN_OPTION.format("default")
    project.makepyfile(**{"a/b/conftest": OWN_OPTION, "a/b/test_it": test})
    run(project).assert_outcomes(passed=1)


@pytest.mark.parametrize("option", ["--fork-url", "--chandlery-fork-url"])
def test_both_fork_url_option_names_are_accepted_when_no_plugin_conflicts(
    project, option
):
    project.makepyfile(READS_OUR_OPTION)
    run(project, option, "given").assert_outcomes(passed=1)
    run(project, "-o", f"addopts={option}=given").assert_outcomes(passed=1)
    project.makeconftest(f"pytest_plugins = [{OURS!r}]")
    run(project, option, "given", plugins=()).assert_outcomes(passed=1)


@pytest.mark.slow
@pytest.mark.parametrize("is_own", [True, False])
def test_xdist_worker_gives_fork_url_to_the_plugin_unless_conftest_defines_it(
    project, is_own
):
    project.makeconftest(OWN_OPTION if is_own else "")
    project.makepyfile(READS_OWN_OPTION.format("given") if is_own else READS_OUR_OPTION)
    words = ("-pxdist.plugin", f"-p{OURS}", "-n1", "--fork-url", "given")
    project.runpytest_subprocess(*words).assert_outcomes(passed=1)


@pytest.mark.parametrize("plugins", [["other", OURS], [OURS, "other"]])
def test_another_plugin_can_override_the_devchain_fixtures_and_settings(
    project, plugins
):
    project.makepyfile(
        other="""
        import pytest

        def pytest_addoption(parser):
            parser.addini("devchain_sources", "theirs", default="theirs")

        @pytest.fixture
        def devchain():
            return "theirs"

        @pytest.fixture(name="devchain_session")
        def any_name(request):
            return getattr(request, "param", "theirs")
        """,
        test_it="""
        import pytest

        @pytest.mark.devchain("an argument", port=1)
        def test_it(devchain, devchain_session, request):
            assert devchain == devchain_session == "theirs"
            assert request.config.getini("devchain_sources") == "theirs"
        """,
    )
    run(project, plugins=plugins).assert_outcomes(passed=1)


@pytest.mark.slow
def test_pytest_output_is_the_same_with_and_without_the_plugin(project):
    project.makepyfile(
        """
        import pytest

        @pytest.fixture(scope="module")
        def broken():
            raise KeyError("broken")

        def test_errors(broken): ...

        def test_fails(request):
            assert not request.fixturenames

        def test_fetches_late(request):
            request.getfixturevalue("broken")
        """
    )
    words = ("-q", "-Werror", "--setup-show", "--tb=short", "-pno:cacheprovider")
    without = project.runpytest_subprocess(*words)
    with_ours = project.runpytest_subprocess(*words, f"-p{OURS}")
    with_ours.assert_outcomes(failed=2, errors=1)
    # The last line contains the duration.
    assert with_ours.outlines[:-1] == without.outlines[:-1]
