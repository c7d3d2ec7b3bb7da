"""What all tests share.

Tests that need real datasets are skipped if these are missing. Modules in this folder can be imported by every test.
Examples of a property have no deadline, because machines are sometimes slow. Background jobs of a shell ignore
interrupts; some tests send interrupts, so this is undone here.
"""

import atexit
import gc
import io
import math
import os
import shutil
import signal
import sys
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import cloudpickle
import pytest
import torch
from hypothesis import settings

from manyhands.clusters import payload
from manyhands.learner.inspection import probe
from manyhands.optim.optimizers import OPTIMIZERS
from manyhands.plugins.zoo.datasets.catalogue import CARDS, TEXTS
from manyhands.strategies import STRATEGIES
from manyhands.trainer.options.cluster import CLUSTERS
from manyhands.utils.terminal import terminal
from manyhands.utils.user_code import own_files
from manyhands.utils.user_code.loaded_source import is_edited

os.environ["MANYHANDS_STATUS"] = "0"  # whether a script prints a status line depends on the machine's speed
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # on Linux too, Ray then listens only on loopback
os.environ.setdefault("OMP_NUM_THREADS", "1")  # two test processes would wait for each other's threads
torch.set_num_threads(int(os.environ["OMP_NUM_THREADS"]))  # this process has imported torch already
sys.path.insert(0, str(Path(__file__).parent))
settings.register_profile("patient", deadline=None, max_examples=50)
settings.load_profile("patient")
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# Tests read and write UTF-8; tests/utils/test_rules.py checks that the package does not rely on this.
if sys.platform == "win32":
    os.environ["PYTHONUTF8"] = "1"
    io.text_encoding = lambda encoding, stacklevel=2: encoding or "utf-8"

pytest_plugins = ["tiers", "missing_libraries", "shared_profiling", "failed_trials", "both_sides"]

SYSTEMS = {"linux": ("Linux", sys.platform == "linux"), "unix": ("Linux or macOS", sys.platform != "win32")}
"""by marker: what a test needs, and whether it is here"""


def pytest_configure(config: pytest.Config) -> None:
    for marker, (needs, _) in SYSTEMS.items():
        config.addinivalue_line("markers", f"{marker}: needs {needs}; skipped on other systems")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and tests stay until the end. The garbage collector would need a second for each visit to them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)  # not 700: the import of a library would cause several full collections
        gc.enable()


def pytest_unconfigure() -> None:
    """Triton prints a list of leaks if its objects stay frozen. Thaw them only after pytest's five last collections."""
    atexit.register(gc.unfreeze)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, object, object]:
    """Delete a test's large weights. All together have 9 GB, and .ci/run keeps temporary files in memory."""
    folder = getattr(item, "funcargs", {}).get("tmp_path")
    result = yield
    if folder and item.get_closest_marker("slow"):
        with suppress(OSError):  # a process of the test may still be moving files
            for file in folder.rglob("*.safetensors"):
                if file.lstat().st_size > 10_000_000:
                    file.unlink()
    return result


@pytest.fixture(scope="session", autouse=True)
def empty_caches(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Tests must neither find the developer's datasets nor leave notes beside them. Downloaded models may stay."""
    os.environ.setdefault("HF_HOME", os.path.expanduser("~/.cache/huggingface"))
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))
    os.environ["KERAS_HOME"] = str(tmp_path_factory.mktemp("keras"))


@pytest.fixture(scope="module", autouse=True)
def survivors_stay() -> Iterator[None]:
    """The same for what outlives the tests of a module, such as the libraries that they have imported."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def edits_are_forgotten() -> Iterator[None]:
    """While a file that a test has run and edited stays loaded, all our helpers travel to other processes by value.

    And while a module waits because another has taken its name, each run searches through all modules.
    """
    by_value = cloudpickle.list_registry_pickle_by_value()
    yield
    own_files._waiting.clear()
    for name, module in list(sys.modules.items()):
        if is_edited(getattr(module, "__dict__", {})):
            del sys.modules[name]
    for name in cloudpickle.list_registry_pickle_by_value() - by_value:
        cloudpickle.unregister_pickle_by_value(ModuleType(name))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """``@pytest.mark.real_data("mnist")`` needs that dataset, ``@pytest.mark.real_data`` all of them."""
    for item in items:
        for name, (needs, here) in SYSTEMS.items():
            if item.get_closest_marker(name) and not here:
                item.add_marker(pytest.mark.skip(reason=f"needs {needs}"))
        if marker := item.get_closest_marker("real_data"):
            missing = [name for name in marker.args or CARDS if not _present(name)]
            if missing:
                item.add_marker(pytest.mark.skip(reason=f"MANYHANDS_DATA does not hold {', '.join(missing)}"))


@pytest.fixture(scope="session", autouse=True)
def imports_are_paid_once() -> None:
    """Real workers start with what most of them would import, such as torch._dynamo to average gradients."""
    from manyhands.clusters.processes.start.pool import IMPORTED
    from thresholds import LOWERED

    IMPORTED.extend(["torch._dynamo", "numpy.ma", "psutil", "manyhands.lab", "manyhands.trainer.starting_point"])
    IMPORTED.extend(f"manyhands.{path}" for path in LOWERED)


@pytest.fixture(scope="session", autouse=True)
def tests_are_not_edited() -> Iterator[None]:
    """Each call of another process would read the files of all collected tests, to see whether one has changed."""
    folder = str(Path(__file__).parent) + os.sep
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(payload, "is_edited", lambda names: not names["__file__"].startswith(folder) and is_edited(names))
        yield


@pytest.fixture(scope="session", autouse=True)
def power_stays_on() -> Iterator[None]:
    """Do not wait until files are on the disk: that takes longer than many tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda file: None)
        yield


# All tests patch with the same objects. A new lambda, or even a new float, would keep them from sharing examinations.
def _write_nothing(*_: object) -> None:
    pass


def _no_steps(experiment: object) -> tuple[int, ...]:
    return ()


@pytest.fixture(autouse=True)
def operations_are_not_recorded(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulated runs do not write ``operations.json``, which takes longer than many tests, unless a test asks for it.

    Such a test has the fixture ``operations``.
    """
    if "operations" not in request.fixturenames:
        monkeypatch.setattr("manyhands.clusters.simulated.simulation.write_operations", _write_nothing)


@pytest.fixture(autouse=True)
def shared_cores_are_not_reported(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests run beside each other, which must not change what a report says, unless they have ``shared_cores``."""
    if "shared_cores" not in request.fixturenames:
        monkeypatch.setattr("manyhands.report.findings.shared_cores.LEAST_SECONDS", math.inf)


@pytest.fixture
def shared_cores() -> None:
    """For tests of what reports say about processes that share cores."""


@pytest.fixture(autouse=True)
def early_evaluations_are_left_out(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """They take longer than the training of most tests. A test that wants them has the fixture ``early``."""
    if "early" not in request.fixturenames and not request.node.nodeid.startswith("tests/docs/"):
        monkeypatch.setattr("manyhands.clusters.simulated.simulation.marked_steps", _no_steps)


@pytest.fixture(autouse=True)
def pictures_are_coarse(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A PNG for print takes a second. A test that wants one has the fixture ``print_quality``."""
    if "print_quality" not in request.fixturenames:
        monkeypatch.setattr("manyhands.report.renderers.pictures._DOTS", 30)


@pytest.fixture(scope="session")
def print_quality() -> None:
    """For tests of the resolution of pictures."""


def _no_warning(*_: object) -> str:
    return ""


@pytest.fixture(autouse=True)
def results_are_not_judged(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Most tiny trainings learn nothing. A test that wants the warning about that has the fixture ``judged``."""
    if "judged" not in request.fixturenames and not request.node.nodeid.startswith("tests/docs/"):
        monkeypatch.setattr("manyhands.trainer.checks.baselines.poor_result", _no_warning)


@pytest.fixture(scope="session")
def judged() -> None:
    """For tests of the comparison with the untrained model and with guessing."""


@pytest.fixture(scope="session")
def early() -> None:
    """For tests of ``early.jsonl``."""


@pytest.fixture(autouse=True)
def own_classes_are_forgotten() -> Iterator[None]:
    """A class that a test trains with becomes known by its name. Later tests must find only the built-in ones."""
    known = [(family, dict(family)) for family in (STRATEGIES, OPTIMIZERS, CLUSTERS)]
    yield
    for family, members in known:
        family.clear()
        family.update(members)


@pytest.fixture(autouse=True)
def silence_has_ended() -> None:
    """A thread of an earlier test may still run a quiet command."""
    terminal._screen.wishes_for_silence = []


@pytest.fixture(autouse=True)
def trials_are_short(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """The trial of a small model takes as few steps as that of a large one, except in the tests of users' models."""
    folders = ("ordinary", "tasks", "docs", "plugins/zoo", "plugins/tabular", "plugins/rl")
    if not request.node.nodeid.startswith(tuple(f"tests/{folder}/" for folder in folders)):
        monkeypatch.setattr(probe, "STEPS", probe.FEW_STEPS)


@pytest.fixture(scope="session")
def operations() -> None:
    """For tests of ``operations.json``."""


def _present(name: str) -> bool:
    card, folder = (CARDS | TEXTS)[name], os.environ.get("MANYHANDS_DATA")
    return card.embedded or (folder is not None and all((Path(folder) / file.path).is_file() for file in card.files))


@pytest.fixture(scope="session")
def native_kernels() -> None:
    """Skips a test where the kernels are not compiled."""
    from manyhands.kernels import native
    from manyhands.learner.fallback import Unsupported

    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")


@pytest.fixture(scope="session")
def emulation() -> None:
    """Skips a test where hosts cannot be emulated, and says why."""
    from manyhands.clusters.emulated_hosts.hosts import Hosts
    from manyhands.utils.errors import UserError

    pytest.importorskip("pyroute2")
    try:
        with Hosts(2, 1e9 / 8):
            pass
    except UserError as error:
        pytest.skip(str(error))


CHROMIUM_WITHOUT = (
    *("WebUIOmniboxPopup", "WebUIOmniboxAimPopup"),  # menus of the address bar: a second to load, for each window
    # This list replaces playwright's, so it repeats it. Some of these would use the internet.
    *("AimEnabled", "AvoidCorsURLLoaderRestartOnRedirect", "AvoidUnnecessaryBeforeUnloadCheckSync", "LensOverlay"),
    *("DestroyProfileOnBrowserClose", "HttpsFirstBalancedModeAutoEnable", "HttpsUpgrades", "MediaRouter"),
    *("NetworkTimeServiceQuerying", "OptimizationHints", "PaintHolding", "PreconnectToSearch"),
    *("TcpPortRandomizationWin", "ThirdPartyStoragePartitioning"),
)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """Chromium, driven by playwright; skips a test where one of them is missing.

    While it is open, playwright occupies the thread's event loop, and other tests cannot start one.
    """
    playwright = pytest.importorskip("playwright.sync_api")
    path = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if path is None:
        pytest.skip("no Chromium on this machine")
    flags = ["--no-sandbox", "--disable-gpu", "--no-first-run", f"--disable-features={','.join(CHROMIUM_WITHOUT)}"]
    with playwright.sync_playwright() as engine:
        browser = engine.chromium.launch(executable_path=path, args=flags)
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def ray_cluster() -> Iterator[Any]:
    """A Ray cluster of two nodes on this machine, each with a core. Its processes end with the module."""
    import ray
    from ray.cluster_utils import Cluster

    room = {"num_cpus": 1, "object_store_memory": 100_000_000}
    # By default, Ray takes minutes to give up a node that refuses connections. One that is only slow still has time.
    alert = {"health_check_initial_delay_ms": 0, "health_check_period_ms": 200, "health_check_failure_threshold": 10}
    head = room | {"include_dashboard": False, "_system_config": alert}
    cluster = Cluster(initialize_head=True, head_node_args=head, shutdown_at_exit=False)
    # Connect first: Ray may attach this process to any node on its machine, and a test removes the second one.
    ray.init(address=cluster.address, log_to_driver=False)
    cluster.add_node(**room)
    cluster.wait_for_nodes()
    yield cluster
    ray.shutdown()
    cluster.shutdown()
