"""Print the kernels and the peak bytes of a short training: python peak_memory.py WORK auto|torch|plain

A run of manyhands includes the trial of its kernels, evaluations and checkpoints. The plain loop has none of these, and
leaves the memory allocator as it is.
"""

import sys
import tempfile
from dataclasses import replace

from manyhands.utils.machine.machine_memory import peak_memory
from work import WORKS, Work

GRADIENTS = 20
"""of all workers together; a shorter run would not get the kernels"""


def with_manyhands(work: Work, kernels: str) -> str:
    from manyhands import RunView, train
    from run_manyhands import make_task, specify

    specification = replace(specify(work, kernels), epochs=1, evaluate_every=1)
    with tempfile.TemporaryDirectory() as folder:
        run = train(specification, task=make_task(work, tested=40), out=folder, quiet=True)
        return RunView.read(run).record["kernels"]["chosen"]


def with_plain_loop(work: Work) -> str:
    import run_plain

    loop = run_plain.Loop(work, channels_last=False, threads="python" if work.cohort > 1 else "torch", compiled=False)
    one_round = getattr(run_plain, work.method)(loop)
    for _ in range(work.samples // work.round_samples):
        one_round()
    return "plain"


def main(name: str, way: str) -> None:
    work = WORKS[name]
    work = replace(work, samples=GRADIENTS * work.batch // work.workers)
    print(with_plain_loop(work) if way == "plain" else with_manyhands(work, way), peak_memory())


if __name__ == "__main__":
    main(*sys.argv[1:])
