"""Values are recovered from the words of earlier files, and never from those of a file that has them."""

import pytest

from manyhands.runs.migrations import migrated, migrated_specification


def today(kind, content):
    return migrated(kind, content | {"format": 2}, "a file")


@pytest.mark.parametrize(
    ("line", "legend"),
    [
        ({"label": "DDP"}, "DDP ×8"),
        ({"label": "one host, DDP"}, "one host, DDP"),
        ({"label": "FSDP×2 + TP×4"}, "FSDP×2 + TP×4"),
        ({"label": "a host", "legend": "a host"}, "a host"),
    ],
)
def test_the_legend_of_an_advice(line, legend):
    content = today("advice", {"by_bandwidth": {"settings": [line | {"workers": 8}]}})
    assert content["by_bandwidth"]["settings"][0]["legend"] == legend


def test_the_work_of_an_advice():
    assert today("advice", {"work": "to 93 %"})["ends_at_target"]
    assert not today("advice", {"work": "to the end", "ends_at_target": False})["ends_at_target"]


def test_the_clock_and_the_profile_of_a_benchmark():
    earlier = {"conditions": {"cluster": "simulated", "profile": "nominal (1a2b)"}}
    assert today("benchmark", earlier) == earlier | {"format": 3, "clock": "simulated", "profile": "nominal"}
    current = earlier | {"clock": "real", "profile": ""}
    assert today("benchmark", current) == current | {"format": 3}


def test_the_accelerators_of_a_script():
    earlier = {"script": {}, "hardware": {"accelerator": "2 × A100, T4"}}
    assert today("run", earlier)["script"]["accelerators"] == ["A100", "T4"]
    assert today("run", earlier | {"script": {"accelerators": ["H100"]}})["script"]["accelerators"] == ["H100"]


@pytest.mark.parametrize(("text", "meant"), [("eden", "eden:2"), ("eden:4", "eden:4")])
def test_the_bits_of_eden(text, meant):
    def compression(status, revisions):
        run = {"specification": {"strategy": {"compression": text}}, "source": {"revisions": revisions}}
        return today("run", run | {"status": status})["specification"]["strategy"]["compression"]

    assert compression("finished", []) == compression("stopped", [43]) == meant
    assert compression("stopped", []) == f"{meant},reduce=gather"
    state = today("script state", {"settings": {"strategy": f"all-reduce:compression={text},collective=ring"}})
    assert state["settings"]["strategy"] == f"all-reduce:compression={meant},collective=ring"


def test_runs_with_other_traces_of_your_code_stay_apart_in_reports():
    def variant(**source):
        return today("run", {"specification": {"strategy": {}}, "source": source})["source"].get("variant")

    assert variant(arguments={}, revisions=[]) is None
    traces = [{"arguments": {"loss": "a"}}, {"revisions": [3]}, *({"rehearsal": {"exact": {"a": one}}} for one in "xy")]
    assert len({None, *(variant(**source) for source in traces)}) == 5


@pytest.mark.parametrize(("name", "kept"), [("diloco", {}), ("streaming-diloco", {"fragments": 1})])
def test_only_streaming_diloco_keeps_its_fragments(name, kept):
    stored = {"specification": {"strategy": {"name": name, "fragments": 1}}}
    [series] = today("study", {"series": [stored]})["series"]
    for record in (today("run", stored), series):
        assert record["specification"]["strategy"] == {"name": name, **kept}


@pytest.mark.parametrize(
    ("strategy", "rule", "meant"),
    [
        ({"name": "local-sgd"}, "linear", (3.6, "none")),
        ({"name": "fedavg"}, "sqrt", (0.6, "none")),
        ({"name": "parameter-server", "consistency": "async"}, "linear", (3.6, "none")),
        ({"name": "all-reduce"}, "linear", (0.1, "linear")),
        ({"name": "local-sgd"}, "none", (0.1, "none")),
    ],
)
def test_a_run_of_the_first_form_keeps_its_scaled_rate(strategy, rule, meant):
    """It was scaled by the 4 · 9 batches of all workers, whatever the strategy."""
    stored = {"strategy": strategy, "workers": 4, "accumulate": 9, "lr": 0.1, "lr_scaling": rule, "optimizer": None}
    specification = migrated_specification(stored | {"precision": "fp32", "device": "cpu", "evaluate_every": 1})
    assert (specification["lr"], specification["lr_scaling"]) == pytest.approx(meant)
