"""Nothing public is lost by accident. See ``public_surface.py``, and "Rename something" in CONTRIBUTING."""

import inspect
import re
from typing import Any

import pytest

import manyhands
from public_surface import FILE, INNER_PATHS, PACKAGES, find, members, options, read, registered

PINNED = read()
COMMANDS = [key for key in PINNED if key.startswith("manyhands ")]
MODULES = sorted({key.partition(":")[0] for key in PINNED if ":" in key})

UNDOCUMENTED = {
    "manyhands:Node": "account act completed coordinators finish_mean halt mean_in_chunks next_number next_shared_step "
    "optimizer plan prepare_step progress restore role saved_numbers saved_tensors start_mean vector_bytes warn "
    "zeros corrupt",
    "manyhands:Strategy": "algorithm averages_gradients cohort_size coordinators divides_by_lr "
    "evaluates_while_training family finish joint_steps name paper rebase_state regroup shown supported_faults "
    "symmetric url",
    "manyhands.strategies:Federated": "aggregation bucket choose cohort collect deadline enough fraction "
    "local_epochs local_steps over_selection privacy secure selected shared_statistics statistics_in "
    "weight_share",
}
"""public members from before the API page had to list them. Add none"""


@pytest.mark.parametrize("command", COMMANDS)
def test_options(command: str) -> None:
    assert not set(PINNED[command]) - set(options(command))


def test_the_imports_of_the_previous_manual_work() -> None:
    for module, names in INNER_PATHS.items():
        assert all(find(f"manyhands.{module}:{name}") for name in names.split())


@pytest.mark.fast_cases(*(module for module in MODULES if ".integrations." not in module))
@pytest.mark.parametrize("module", MODULES)
def test_names(module: str) -> None:
    for key in (key for key in PINNED if key.startswith(f"{module}:")):
        found = find(key)
        for item in PINNED[key]:
            if item.startswith("["):
                assert item[1:-1] in registered(found), f"{key} has lost {item}"
                continue
            member, _, parameters = item.removeprefix(".").partition("(")
            assert not member or member in members(found), f"{key} has lost {member}"
            if parameters:
                assert _takes(found, member, parameters.removesuffix(")")), f"{key} no longer takes {item}"


@pytest.mark.parametrize("package", PACKAGES)
def test_new_public_names_are_pinned(package: str) -> None:
    new = [name for name in find(f"{package}:__all__") if f"{package}:{name}" not in PINNED]
    assert not new, "run python tests/public_surface.py"


@pytest.mark.parametrize(
    ("key", "most"),
    [("manyhands:Node", 93), ("manyhands:Strategy", 37), ("manyhands.strategies:Federated", 72)],
)
def test_a_new_member_of_the_core_is_on_the_api_page(key: str, most: int) -> None:
    page = (FILE.parent.parent / "docs/reference/api.md").read_text(encoding="utf-8")
    kind, known = find(key), set()
    for base in (key, "manyhands:Strategy") if issubclass(kind, manyhands.Strategy) else (key,):
        listed = re.search(rf"<!-- api {base.replace(':', '.')} (.*?)-->", page, re.DOTALL)
        assert listed
        known |= {*listed[1].split(), *UNDOCUMENTED[base].split()}
    assert not members(kind) - known, "begin their names with an underscore, or add them to docs/reference/api.md"
    assert len(members(kind)) <= most


@pytest.mark.parametrize(
    ("file", "pattern"),
    [("CHANGELOG.md", r"^## (\d\S+)"), ("CITATION.cff", "^version: (.+)"), ("pyproject.toml", '^version = "(.+)"')],
)
def test_the_version_is_the_same_everywhere(file: str, pattern: str) -> None:
    text = (FILE.parent.parent / file).read_text(encoding="utf-8")
    assert re.findall(pattern, text, re.MULTILINE)[0] == manyhands.__version__


def _takes(found: Any, member: str, parameters: str) -> bool:
    """Whether all calls fit that did: with only the required arguments or with all, by position or by name."""
    signature = inspect.signature(getattr(found, member) if member else found)
    positional, _, keywords = (list(filter(None, part.split(","))) for part in parameters.partition("*"))
    taken = [one for one in signature.parameters.values() if one.name != "self"]
    try:
        for wanted in (lambda word: True, lambda word: not word.endswith("=")):
            arguments = {word.rstrip("="): None for word in [*positional, *keywords] if wanted(word)}
            signature.replace(parameters=taken).bind(**arguments)
    except TypeError:
        return False
    names = [one.name for one in taken if one.kind == one.POSITIONAL_OR_KEYWORD]
    return names[: len(positional)] == [word.rstrip("=") for word in positional]
