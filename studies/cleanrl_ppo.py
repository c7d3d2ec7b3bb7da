"""CleanRL's returns of PPO, with one worker, four simulated ones and two processes.

    manyhands reproduce cleanrl-ppo

The settings are those of CleanRL's ppo.py: 500,000 steps in 4 environments, batches of 128 steps. More workers share
the environments and the batches, so all of them together do the same as one. A return is the mean over 100 episodes
that the final policy plays, with actions drawn at random as during the training, because CleanRL's numbers are those of
training episodes.
"""

from collections.abc import Mapping, Sequence

from manyhands import Processes, RunView, Simulated, Specification, load_task
from manyhands.optim.optimizers import AdamW
from manyhands.optim.schedule import Linear
from manyhands.strategies import AllReduce
from manyhands.studies.reproduction import Published
from manyhands.trainer.options.cluster import Cluster

NAME = "PPO: returns of CleanRL"
CARTPOLE, ACROBOT = 488.75, -82.48
CLUSTERS: dict[str, tuple[int, Cluster]] = {
    "1 worker": (1, Simulated(threads=1)),
    "4 workers": (4, Simulated(threads=1)),
    "2 processes": (2, Processes(threads=1)),
}
PUBLISHED = Published(
    source="Huang et al. 2022, CleanRL: High-quality Single-file Implementations of Deep Reinforcement Learning "
    "Algorithms; three seeds, with standard deviations of 18.40 and 5.93",
    url="https://docs.cleanrl.dev/rl-algorithms/ppo/",
    numbers={f"CartPole-v1, {name}": CARTPOLE for name in CLUSTERS}
    | {f"Acrobot-v1, {name}": ACROBOT for name in CLUSTERS},
    takes="40 min",
    note="500 is the highest return of CartPole. Our policies reach it in every episode.",
)
PPO = "length=1,minibatches=4,passes=4,clip_values=true,steps=50000"
SEEDS = range(5)


def specifications() -> list[Specification]:
    return [
        Specification(
            task=f"{environment}/mlp:copies={4 // workers},{PPO}",
            strategy=AllReduce(),
            workers=workers,
            batch_size=128 // workers,
            epochs=10,
            evaluate_every=10,
            optimizer=AdamW(weight_decay=0.0, epsilon=1e-5, clip_norm=0.5),
            lr=2.5e-4,
            schedule=Linear(),
            cluster=cluster,
            seed=seed,
        )
        for seed in SEEDS
        for environment in ("cartpole", "acrobot")
        for workers, cluster in CLUSTERS.values()
    ]


def measure(runs: Sequence[RunView]) -> Mapping[str, Sequence[float]]:
    names = {workers: name for name, (workers, _) in CLUSTERS.items()}
    found: dict[str, list[float]] = {name: [] for name in PUBLISHED.numbers}
    for run in runs:
        environment = "CartPole-v1" if run.specification["task"].startswith("cartpole") else "Acrobot-v1"
        found[f"{environment}, {names[run.workers]}"].append(mean_return(run))
    return found


def mean_return(run: RunView) -> float:
    import torch
    from safetensors.torch import load_file

    task = load_task(run.specification["task"])
    module = task.model()
    module.load_state_dict(load_file(run.folder / "model.safetensors"))
    assert task.acting
    return float(task.acting.play(module, torch.arange(100), True)[:, 0].mean())
