"""The pages about real machines tell the truth."""

import pytest
from page_checks import cases, check_page

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_a_reader")]
PAGES = ["how-to/multi-node", "how-to/own-loop", "how-to/checkpoints", "how-to/elastic", "how-to/gpus"]


@pytest.mark.parametrize(("page", "chosen"), list(cases(PAGES)))
def test_what_a_page_tells_to_run_prints_what_it_says(page, chosen, tmp_path, request, monkeypatch):
    if page.stem == "multi-node":
        request.getfixturevalue("emulation")
        monkeypatch.setenv("RAY_ADDRESS", request.getfixturevalue("ray_cluster").address)
    monkeypatch.setattr("manyhands.cli.doctor.MODELS", ("mnist-mini/logistic",))  # troubleshooting.md measures all
    check_page(page, chosen, tmp_path)
