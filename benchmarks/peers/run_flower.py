"""FedAvg in Flower's simulation over Ray, with one core per client: python run_flower.py WORK"""

import logging
import os
import sys
from time import perf_counter

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

from torch_models import load_tensors, make_model, train_client
from work import CORES, WORKS, take_turns

NAME = sys.argv[1]
WORK = WORKS[NAME]

client_app, server_app = ClientApp(), ServerApp()


@client_app.train()
def train(message: Message, context: Context) -> Message:
    torch.set_num_threads(1)
    model = make_model(NAME)
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    inputs, targets = load_tensors()
    client = int(context.node_config["partition-id"])
    train_client(model, torch.optim.SGD(model.parameters(), WORK.lr), inputs[client], targets[client], WORK)
    metrics = MetricRecord({"num-examples": WORK.samples})
    reply = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content=reply, reply_to=message)


@server_app.main()
def serve(grid: Grid, context: Context) -> None:
    strategy = FedAvg(
        fraction_train=WORK.cohort / WORK.clients, fraction_evaluate=0.0, min_available_nodes=WORK.clients
    )

    def run(rounds: int) -> float:
        arrays, config = ArrayRecord(make_model(NAME).state_dict()), ConfigRecord({"lr": WORK.lr})
        begun = perf_counter()
        result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=rounds, train_config=config)
        assert len(result.train_metrics_clientapp) == rounds, "clients have failed"
        return perf_counter() - begun

    take_turns(run)


if __name__ == "__main__":
    os.environ["PYTHONPATH"] = os.path.dirname(os.path.abspath(__file__))  # for Ray's processes
    logging.getLogger("flwr").setLevel(logging.ERROR)
    resources = {"init_args": {"num_cpus": CORES}, "client_resources": {"num_cpus": 1, "num_gpus": 0.0}}
    run_simulation(server_app=server_app, client_app=client_app, num_supernodes=WORK.clients, backend_config=resources)
