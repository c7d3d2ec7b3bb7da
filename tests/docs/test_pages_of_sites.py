"""The pages about federated learning tell the truth."""

import pytest
from page_checks import cases, check_page

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_a_reader")]
PAGES = ["tutorials/real-sites", "how-to/sites", "how-to/privacy", "how-to/federated"]


@pytest.mark.parametrize(("page", "chosen"), list(cases(PAGES)))
def test_what_a_page_tells_to_run_prints_what_it_says(page, chosen, tmp_path):
    check_page(page, chosen, tmp_path)
