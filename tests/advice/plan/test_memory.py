"""The memory of a plan, against what the processes of its command hold on the emulated GPU."""

from dataclasses import replace

import pytest
from tests.advice.plan.jobs import job_of

from gpu_memory import count_storages, take_peak
from manyhands import Specification, lab
from manyhands.advice.plan.catalogue import find_model
from manyhands.advice.plan.commands import train_options
from manyhands.advice.plan.layout import ParallelLayout, read_layout
from manyhands.advice.plan.memory import needs_of
from manyhands.cli.parser.flags import parse
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.trainer.options.cluster import Processes

pytestmark = pytest.mark.slow

TASK = "addition/gpt:layers=2,width=192,heads=2"
LAYOUTS = ("data=2", "data=2,zero=1", "data=2,zero=2", "data=2,zero=3", "pipeline=2", "tensor=2")


def test_the_command_holds_what_the_plan_counts(tmp_path, monkeypatch):
    job, cluster, shares = job_of(find_model(TASK, None), 1, 2, batch=2), Processes(threads=1), {}
    monkeypatch.setattr("manyhands.utils.pytorch.device.gpu_count", lambda: 1)
    words = f"--task {TASK} --workers 2 --samples 4 --test-samples 2 --epochs 1 --device cuda --kernels torch".split()
    with ProcessPool(2, cluster) as pool:
        pool.call(count_storages)
        for text in LAYOUTS:
            layout = ParallelLayout(**read_layout(text), precision="fp32")
            run = parse(Specification, [*words, *train_options(job, layout)], "train", "")
            lab.train(replace(run, cluster=cluster, evaluate_early=False), out=tmp_path / text, pool=pool)
            shares[text] = max(pool.call(take_peak)) / needs_of(job, layout)
    assert shares == pytest.approx(dict.fromkeys(LAYOUTS, 1), abs=0.2)
