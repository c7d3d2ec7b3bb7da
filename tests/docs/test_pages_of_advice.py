"""The pages about advice and measurements tell the truth."""

import pytest
from page_checks import cases, check_page

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_a_reader")]
PAGES = ["how-to/advise", "how-to/bench", "how-to/large-models", "reference/strategies/model-parallel"]


@pytest.mark.parametrize(("page", "chosen"), list(cases(PAGES)))
def test_what_a_page_tells_to_run_prints_what_it_says(page, chosen, tmp_path):
    check_page(page, chosen, tmp_path)
