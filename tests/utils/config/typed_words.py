"""A user's program, for ``mypy`` alone. It must refuse just the lines that say so, or it reports an unused ignore."""

from dataclasses import replace
from pathlib import Path

import manyhands as mh
from manyhands.optim.optimizers import AdamW
from manyhands.strategies.topology import Ring

run = mh.Specification(strategy="fedavg", partition="dirichlet:0.3", optimizer="adamw", schedule="cosine")
mh.Specification(network="10G", profile="a100", slow="0:4", mesh="pipeline=2", lora="8", loss="label_smoothing=0.1")
mh.Specification(cluster="processes", optimizer=AdamW(), faults=["drop-out:0.1"])
mh.Specification(strategy=mh.strategies.FedAvg(aggregation="median"), cluster=mh.Simulated(network="wan", slow="0:4"))
replace(run, strategy="gossip")
mh.Specification(workers="4", lr="1e-3", augment="true")
mh.strategies.Gossip(topology="complete", compression="int8")
folder: Path = mh.train(run)
file: Path = mh.compare([run], seeds=range(3)).figure("accuracy_by_round", "a.pdf", ylim=(0.5, None))
servers: int = run.strategy.servers

run.strategy.upper()  # type: ignore[union-attr]
mh.Specification(strategy=3)  # type: ignore[arg-type]
mh.Specification(strategy=Ring())  # type: ignore[arg-type]
mh.Specification(optimizer=Ring())  # type: ignore[arg-type]
mh.Specification(netwrk="10G")  # type: ignore[call-arg]
