"""A sample of what ``tests/wrong_input.py`` tries: wrong values of all options, and damaged folders."""

import pytest

from wrong_input import command_lines, damaged_files, playground, sample, try_case

pytestmark = [pytest.mark.slow, pytest.mark.unix]


def test_wrong_input_ends_in_one_line() -> None:
    with playground():
        cases = sample([*command_lines()], 90, seed=0) + sample([*damaged_files()], 40, seed=0)
        outcomes = {" ".join(map(str, case.command)): try_case(case) for case in cases}
    assert {case: outcome for case, outcome in outcomes.items() if outcome not in ("refused", "accepted")} == {}
    assert list(outcomes.values()).count("refused") > len(cases) / 2
