"""The pages about your own models, data and methods tell the truth."""

import pytest
from page_checks import cases, check_page

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_a_reader")]
PAGES = [
    "how-to/extend",
    "how-to/port-a-script",
    "how-to/reinforcement-learning",
    "how-to/resume",
    "how-to/tabular-data",
    "how-to/teach",
    "how-to/troubleshooting",
    "how-to/use-the-model",
    "how-to/write-a-strategy",
    "reference/cli",
    "tutorials/course",
    "tutorials/new-algorithm",
]


@pytest.mark.parametrize(("page", "chosen"), list(cases(PAGES)))
def test_what_a_page_tells_to_run_prints_what_it_says(page, chosen, tmp_path):
    check_page(page, chosen, tmp_path)
