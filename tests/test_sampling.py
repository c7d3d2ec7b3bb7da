"""Which cases ``--sample`` and the two tiers select."""

import shutil
import subprocess
from pathlib import Path

import pytest

import forked
from sampling import MANY, SHARE, sample

STRATEGIES = ("gossip", "local-sgd", "post-local-sgd", *(f"method{number}" for number in range(MANY - 3)))
VARIANTS = [f"test_a.py::test_resumes[{strategy}:period={period}]" for strategy in STRATEGIES for period in range(4)]
SIZES = [f"test_a.py::test_sizes[{size}]" for size in range(1000)]
SEEDS = [f"{number:040x}" for number in range(60)]

EXAMPLE = """
import pytest

@pytest.mark.fast_cases("0", "1")
@pytest.mark.parametrize("size", range(50))
def test_some(size): pass

@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("page", range(20))
def test_all(page): pass
"""


def test_every_function_and_every_strategy_keeps_a_case() -> None:
    for seed in SEEDS:
        chosen = sample(seed, [*VARIANTS, "test_a.py::test_alone", "test_b.py::test_alone"], (), STRATEGIES)
        assert {"test_a.py::test_alone", "test_b.py::test_alone"} <= chosen
        for strategy in STRATEGIES:
            assert any(f"[{strategy}:" in case for case in chosen)


def test_a_few_strategies_are_only_variants() -> None:
    few = [case for case in VARIANTS if "method" not in case]
    assert min(len(sample(seed, few, (), STRATEGIES)) for seed in SEEDS) == 1


def test_required_cases_stay_with_a_share_of_the_others() -> None:
    chosen = sample(SEEDS[0], SIZES, SIZES[:100], STRATEGIES)
    assert chosen >= set(SIZES[:100])
    assert len(chosen) - 100 == pytest.approx(SHARE * 900, rel=0.3)


def test_the_hash_alone_chooses_and_each_case_has_its_turn() -> None:
    assert sample("a", SIZES, (), STRATEGIES) == sample("a", reversed(SIZES), (), STRATEGIES)
    assert sample("a", SIZES, (), STRATEGIES) != sample("b", SIZES, (), STRATEGIES)
    assert set().union(*(sample(seed, VARIANTS, (), STRATEGIES) for seed in SEEDS)) == set(VARIANTS)


@pytest.mark.slow
def test_pytest_runs_the_tiers_and_the_same_sample_in_each_process(tmp_path: Path) -> None:
    for plugin in ("tiers.py", "sampling.py"):
        shutil.copy(Path(__file__).with_name(plugin), tmp_path)
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["tiers", "sampling"]')
    (tmp_path / "test_example.py").write_text(EXAMPLE)

    def pytest_prints(*options: str) -> str:
        done = subprocess.run(
            [*forked.python(), "-m", "pytest", *options], cwd=tmp_path, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    cases = [f"test_example.py::test_some[{size}]" for size in range(50)]
    slow_cases = len(sample("abc", cases, cases[:2], STRATEGIES)) - 2
    printed = pytest_prints("-n", "2", "-m", "slow", "--sample", "abc")
    assert f" {slow_cases + 20} passed" in printed
    assert "To repeat it: pytest -n 2 -m slow --sample abc" in printed

    (tmp_path / "test_slow.py").write_text("raise ImportError\npytestmark = pytest.mark.slow\n")
    assert " 2 passed, 68 deselected" in pytest_prints("-m", "not slow")
