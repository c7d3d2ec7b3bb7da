"""What `gpu.py` checks and measures. Each check gets the name of a device, and returns what it has found in a line."""

import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from manyhands import lab
from manyhands.clusters.processes import heartbeat
from manyhands.clusters.processes.exchanges import add_up, nccl_group
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.learner.mesh import Mesh
from manyhands.optim.optimizers import SGD
from manyhands.plugins.zoo.models.llama import GroupedAttention
from manyhands.runs.environment import hardware, versions
from manyhands.runs.folder import RunFolder
from manyhands.strategies import STRATEGIES, Single, parse_strategy
from manyhands.tasks.task import Augmentation, Samples, Task
from manyhands.trainer.choices.hardware import choose_hardware
from manyhands.trainer.options.cluster import Processes, Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.pytorch.device import cuda_settings, gpu_count, repeatable

sys.path.append(str(Path(__file__).parents[1] / "tests" / "conformance"))
from scenarios import SCENARIOS, dense, prepare
from small_llama import llama_task
from table import Interrupt, Run, distance, specify

WEIGHTS = 1e-4
"""relative difference of weights that rounding can explain; a run with TF32 differs by more"""
UNSTEADY = {"compression sign": 0.05, "eden": 0.05, "compression bf16": 0.01, "powersgd": 0.01, "adasum": 0.01}
"""the same where rounding can turn a number into quite another one, by a part of the name of the run"""
DRAWN = ("int8", "qsgd", "dropout")
"""what draws random numbers on the device, which gives others there: the loss is compared"""
LOSS = 0.1
"""its largest relative difference; other random numbers change it by 3 %, and without training it is 20 % higher"""
CLOCK = 0.03
"""largest relative difference between the clock of a run and the times of the node that keeps it"""


class Failed(Exception):
    """What was found is not what it should be."""


class Skipped(Exception):
    """This machine cannot try it."""


@dataclass(frozen=True)
class Found:
    """The result of a check that has passed."""

    text: str
    figures: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Check:
    act: Callable[[str], Found]
    limit: float = 60.0
    """seconds"""


def within(what: str, value: float, bound: float) -> str:
    """The value in words; raises Failed if it is above the bound, or not a number."""
    text = f"{what} {value:.1g} (at most {bound:g})"
    if not value <= bound:
        raise Failed(text)
    return text


# ---- the task


def layers() -> nn.Module:
    """The kinds of layers that strategies tell apart. Without the first bias, which batch norm makes meaningless."""
    return nn.Sequential(
        *(nn.Conv2d(1, 4, 3, padding=1, bias=False), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(64, 4)),
    )


def dropped() -> nn.Module:
    return nn.Sequential(*layers()[:-1], nn.Dropout(0.2), nn.Linear(64, 4))  # type: ignore[index]


def images(model: Callable[[], nn.Module], *, augment: bool = False) -> Task:
    """Four noisy patterns of 8 × 8 pixels."""
    generator = torch.Generator().manual_seed(0)
    targets = torch.arange(180) % 4
    patterns = torch.randint(0, 2, (4, 1, 8, 8), generator=generator) * 60
    noise = torch.randint(0, 190, (180, 1, 8, 8), generator=generator)
    inputs = (patterns[targets] + noise).to(torch.uint8)
    augmentation = Augmentation(1) if augment else None
    return Task(
        public=True,
        model=model,
        train=Samples(inputs[:120], targets[:120]),
        test=Samples(inputs[120:], targets[120:]),
        mean=(0.45,),
        std=(0.25,),
        augmentation=augmentation,
    )


def train(specification: Specification, task: Task, **options: Any) -> Run:
    return Run(lab.train(specification, task=task, out=Path(tempfile.mkdtemp(dir=".")) / "run", quiet=True, **options))


# ---- the command line


def command(*words: str) -> Callable[[str], Found]:
    """Run ``manyhands``; DEVICE stands for the device."""

    def act(device: str) -> Found:
        line = [device if word == "DEVICE" else word for word in words]
        done = subprocess.run([sys.executable, "-m", "manyhands", *line], capture_output=True, text=True, check=False)
        if done.returncode:
            raise Failed(f"exit status {done.returncode}: {done.stderr.strip()[-2000:]}")
        print(done.stderr, file=sys.stderr)  # `gpu.py` looks for warnings
        return Found(f"`manyhands {' '.join(line)}` ends", {"output": done.stdout, "errors": done.stderr[-2000:]})

    return act


def machine(_: str) -> Found:
    """What the figures hold for."""
    facts: dict[str, Any] = hardware() | versions() | {"cuda": torch.version.cuda, "gpus": gpu_count()}
    if facts["gpus"]:
        query = ["nvidia-smi", "--query-gpu=driver_version,memory.total", "--format=csv,noheader"]
        try:
            facts["driver"] = subprocess.run(query, capture_output=True, text=True, check=True).stdout.splitlines()[0]
        except OSError, subprocess.SubprocessError:
            facts["driver"] = "unknown"
        facts["cudnn"] = torch.backends.cudnn.version()  # type: ignore[no-untyped-call]
        facts["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))  # type: ignore[no-untyped-call]
    return Found(f"{facts['accelerator'] or 'no GPU'}; {facts['cpu']}, {facts['cores']} cores", facts)


# ---- simulations


def arithmetic(device: str) -> Found:
    """fp32 is not TF32, and two products or convolutions of the same numbers have the same bits."""
    generator = torch.Generator().manual_seed(0)
    a, b = (torch.randn(64, 64, 33, 33, generator=generator) for _ in range(2))
    filters = torch.randn(64, 64, 3, 3, generator=generator)
    actions: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
        "product": lambda x, y: x.flatten(2) @ y.flatten(2).mT,
        "convolution": lambda x, _: torch.conv2d(x[:8], filters.to(x.device, x.dtype), padding=1),
    }
    texts = []
    for name, act in actions.items():
        exact = act(a.double(), b.double())
        with repeatable(torch.device(device)):
            one, again = (act(a.to(device), b.to(device)) for _ in range(2))
        texts.append(within(f"error of a {name}", float((one.cpu() - exact).norm() / exact.norm()), 1e-5))
        if not one.equal(again):
            raise Failed(f"a {name} gives other bits the second time")
    return Found("; ".join(texts))


def simulation(name: str, options: dict[str, Any]) -> Callable[[str], Found]:
    """The same run on the processor and twice on the device."""

    def act(device: str) -> Found:
        specification, _ = prepare({"model": layers, **options})
        task = images(options.get("model", layers), augment=specification.augment)
        expected = train(replace(specification, device="cpu"), task)
        one, again = (train(replace(specification, device=device), task) for _ in range(2))
        if not one.weights.equal(again.weights):
            raise Failed(f"the second run differs from the first by {distance(one.weights, again.weights):.1g}")
        if any(word in name for word in DRAWN):
            theirs, ours = (run.history[-1]["test_loss"] for run in (expected, one))
            return Found(within("random numbers of its own; loss differs by", abs(ours / theirs - 1), LOSS))
        apart = distance(expected.weights, one.weights)
        bound = max([bound for word, bound in UNSTEADY.items() if word in name], default=WEIGHTS)
        return Found(within("weights differ by", apart, bound), {"apart": apart})

    return act


def on_last_gpu(name: str) -> Callable[[str], Found]:
    """A simulation on another GPU than torch's current one."""

    def act(device: str) -> Found:
        if device == "cpu" or (count := gpu_count()) < 2:
            raise Skipped("it needs two GPUs")
        return simulation(name, SCENARIOS[name])(f"cuda:{count - 1}")

    return act


def resumed(strategy: str, cluster: Simulated | Processes, precision: str = "fp32") -> Callable[[str], Found]:
    """A run that is interrupted after its first epoch or round, and resumed."""

    def act(device: str) -> Found:
        specification = specify(strategy, 3, device=device, cluster=cluster, precision=precision)
        task, broken = images(dropped), Path(tempfile.mkdtemp(dir=".")) / "run"
        whole = train(specification, task)
        try:
            lab.train(specification, task=task, out=broken, observer=Interrupt(1))
        except KeyboardInterrupt:
            again = Run(lab.resume(broken, task=task, quiet=True))
        if not again.weights.equal(whole.weights):
            raise Failed(f"weights differ by {distance(whole.weights, again.weights):.1g}")
        return Found("the same bits as without the stop")

    return act


def precision(name: Literal["tf32", "bf16", "fp16", "auto"]) -> Callable[[str], Found]:
    """LeNet-5 learns in this precision as in fp32."""

    def act(device: str) -> Found:
        specification = Specification(
            task="mnist-mini/lenet5", strategy=Single(), epochs=2, samples=2048, device=device, precision=name
        )
        runs = [Run(lab.train(one, quiet=True)) for one in (specification, replace(specification, precision="fp32"))]
        ours, theirs = (run.history[-1]["test_loss"] for run in runs)
        chosen = RunFolder(runs[0].folder).read_run()["precision"]
        text = within("loss differs from that in fp32 by", abs(ours / theirs - 1), 2 * LOSS)
        return Found(f"{chosen['chosen']}, {chosen['why']}; {text}")

    return act


def autotuned(device: str) -> Found:
    """cuDNN's autotuning changes only the rounding."""
    usual = specify("all-reduce", 2, device=device)
    runs = [train(one, images(layers)) for one in (usual, replace(usual, gpu_algorithms="autotuned"))]
    return Found(within("weights differ by", distance(*(run.weights for run in runs)), WEIGHTS))


def attention(device: str) -> Found:
    """Grouped attention in float32 is fused, and repeats its bits with strict algorithms."""
    layer = GroupedAttention(256, 4, 2, 64, 1e4).to(device)
    vectors = torch.randn(1, 2048, 256, device=device, requires_grad=True)
    fused = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION]
    with cuda_settings(torch.device(device), "strict", tf32=False), sdpa_kernel(fused):
        first, *others = (torch.autograd.grad(layer(vectors).square().sum(), vectors)[0] for _ in range(4))
    if not all(map(first.equal, others)):
        raise Failed("the gradient has other bits the second time")
    return Found("a fused kernel gives the same bits four times")


def script_for(device: str) -> Task:
    """As a script has it: a Dataset, a model and class weights on the device, and an optimizer of torch."""
    data, loss = images(layers), nn.CrossEntropyLoss(weight=torch.arange(1.0, 5).to(device))
    inputs, targets = data.example(120)
    return Task(
        model=lambda: layers().to(device),
        train=torch.utils.data.StackDataset(inputs, targets),
        test=(inputs, targets),
        step=lambda model, batch: loss(model(batch[0].to(device)), batch[1].to(device)),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1, momentum=0.9),
    )


def named_device(cluster: Simulated | Processes) -> Callable[[str], Found]:
    """Code with ``.to(device)`` gives the weights of the same code for the processor."""

    def act(device: str) -> Found:
        expected = train(specify("all-reduce", 2, device="cpu"), script_for("cpu"))
        found = train(specify("all-reduce", 2, device=device, cluster=cluster, readers=2), script_for(device))
        return Found(within("weights differ by", distance(expected.weights, found.weights), WEIGHTS))

    return act


def too_small(device: str) -> Found:
    """``auto`` says so if the model does not fit."""
    if device == "cpu":
        raise Skipped("it needs a GPU")
    task = replace(images(lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 2**19), nn.Linear(2**19, 4))), name="wide")
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(1e-4)
    try:
        chosen = choose_hardware(lab.prepare(specify("single", 1), task))
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
    if "too little memory" not in chosen.why:
        raise Failed(chosen.why)
    return Found(chosen.why)


# ---- processes


@cache
def pool(nodes: int) -> ProcessPool:
    """Processes that carry out one run after another."""
    return POOLS.enter_context(ProcessPool(nodes, CLUSTER))


CLUSTER = Processes(threads=1, timeout=40)
POOLS = ExitStack()


def gpus_and_one_more() -> int:
    """So many workers that some share a GPU."""
    return max(3, gpu_count() + 1)


def own_gpus() -> int:
    """A GPU for each worker."""
    if (count := gpu_count()) < 2:
        raise Skipped(f"NCCL needs a GPU for each worker, and this machine has {count}")
    return count


def connects(place: ProcessRank) -> bool:
    """Whether the workers average over NCCL. Runs in each of them."""
    device = torch.device("cuda", place.rank)
    torch.cuda.set_device(device)
    return nccl_group(device, range(place.world), None) is not None


def processes(strategy: str, count: Callable[[], int] = gpus_and_one_more) -> Callable[[str], Found]:
    """A run on processes, and the same one in simulation on the same device."""

    def act(device: str) -> Found:
        workers = count()
        specification, task = specify(strategy, workers, device=device, epochs=4), images(layers)
        own = pool(workers + specification.strategy.servers)
        if count is own_gpus and not all(own.call(connects, nodes=workers)):
            raise Failed("the workers do not use NCCL")
        real = train(replace(specification, cluster=CLUSTER), task, pool=own)
        if not parse_strategy(strategy).order_matters:
            simulated = train(specification, task)
        else:  # repeated with the messages in the same order
            simulated = Run(lab.replay(real.folder, task=task, out=real.folder.parent / "replay", quiet=True))
        text = within("weights differ from the simulation's by", distance(simulated.weights, real.weights), WEIGHTS)
        text = f"{workers} workers; {text}; {account(real)}"
        if device == "cpu":
            return Found(text)
        free, total = torch.cuda.mem_get_info()
        return Found(f"{text}; {(total - free) / 2**30:.1f} GiB of the first GPU are taken")

    return act


def divided(strategy: str, workers: int, **options: Any) -> Callable[[str], Found]:
    """A small Llama in parts, on processes and in simulation. With too few GPUs, the workers share them."""

    def act(device: str) -> Found:
        specification = specify(strategy, workers, device=device, batch_size=4, optimizer=SGD(clip_norm=1), **options)
        real = train(replace(specification, cluster=CLUSTER), llama_task(), pool=pool(workers))
        apart = distance(train(specification, llama_task()).weights, real.weights)
        bound = 0.01 if specification.precision == "fp16" else WEIGHTS
        backend = "NCCL" if device == "cuda" and gpu_count() >= workers else "Gloo"
        return Found(f"over {backend}; " + within("weights differ from the simulation's by", apart, bound))

    return act


def stall(place: ProcessRank) -> None:
    """Start an operation that the GPU does not finish for a minute or more. Runs in each worker."""
    torch.cuda.set_device(device := torch.device("cuda", place.rank))
    group, ones = nccl_group(device, range(place.world), None), torch.ones(1, device=device)
    torch.cuda._sleep(200 * 10**9)  # cycles
    add_up(ones, group)
    ones.item()


def hanging(_: str) -> Found:
    """An operation of NCCL that does not end stops the run."""
    try:
        with patch.object(heartbeat, "NCCL_SECONDS", 25), ProcessPool(own_gpus(), replace(CLUSTER, timeout=5)) as own:
            own.call(stall)
    except RunError as error:
        if "NCCL hangs" in str(error):
            return Found(str(error))
        raise
    raise Failed("the run has not stopped")


def account(run: Run) -> str:
    """Check that times add up to the clock of the run, and that communication is not free."""
    nodes = run.ledger["nodes"]
    for node in nodes:
        seconds = node["seconds"]
        if not seconds["exposed_communication"] + seconds["hidden_communication"] > 0:
            raise Failed(f"node {node['rank']} communicates in no time")
        if node["role"] == "worker" and not seconds["compute"] > 0:
            raise Failed(f"node {node['rank']} computes in no time")
    keeper = next((node for node in nodes if node["role"] == "server"), nodes[0])["seconds"]
    total = sum(keeper[kind] for kind in ("compute", "exposed_communication", "waiting", "compression"))
    return within("times differ from the clock by", abs(total / run.history[-1]["seconds"] - 1), CLOCK)


def essentials() -> dict[str, Check]:
    """The most important checks by name, in their order."""
    small = ("--epochs", "1", "--samples", "640", "--quiet", "--device", "DEVICE")
    fsdp = "zero:stage=3,overlap=true"
    bare = ("all-reduce", "parameter-server", "gossip", "push-sum", "fedavg:secure=true", "ad-psgd")
    in_parts = {"pipeline": {"workers": 3}, "tensor-parallel": {"workers": 2, "model": dense}}  # so that it divides
    strategies = {name: SCENARIOS[name] | in_parts.get(name, {}) for name in STRATEGIES if name in SCENARIOS}
    return {
        "first run": Check(command("train", "--task", "mnist-mini/logistic", *small), 90),
        "arithmetic": Check(arithmetic),
        "doctor": Check(command("doctor"), 180),
        **{f"simulation: {name}": Check(simulation(name, options)) for name, options in strategies.items()},
        "simulation: dropout": Check(simulation("dropout", {"model": dropped})),
        **{f"simulation on the last GPU: {name}": Check(on_last_gpu(name)) for name in ("all-reduce", "fedavg")},
        **{f"processes: {name}": Check(processes(name), 90) for name in bare},
        "processes over NCCL: all-reduce": Check(processes("all-reduce", own_gpus), 90),
        "processes over NCCL: local-sgd": Check(processes("local-sgd:period=2", own_gpus), 90),
        **{f"divided: {name}": Check(divided(name, 2), 90) for name in (fsdp, "pipeline", "tensor-parallel")},
        "divided: a mesh": Check(divided(fsdp, 4, mesh=Mesh(data=2, tensor=2), sequence_parallel=True), 90),
        "divided: fp16": Check(divided(fsdp, 2, precision="fp16"), 90),
        "code with .to(device): simulation": Check(named_device(Simulated())),
        "code with .to(device): processes": Check(named_device(CLUSTER), 90),
        "algorithms: autotuned": Check(autotuned),
        "algorithms: strict attention": Check(attention),
        "failure: a GPU that is too small": Check(too_small),
        "failure: NCCL hangs": Check(hanging, 90),
        "resume: fp16 on processes": Check(resumed("all-reduce", CLUSTER, "fp16"), 90),
        "resume: gossip in simulation": Check(resumed("gossip", Simulated())),
        "resume: scaffold in simulation": Check(resumed("scaffold", Simulated())),
        "resume: all-reduce on processes": Check(resumed("all-reduce", CLUSTER), 90),
        "precision: bf16": Check(precision("bf16")),
        "precision: tf32": Check(precision("tf32")),
        "precision: fp16": Check(precision("fp16")),
        "precision: auto": Check(precision("auto"), 90),
        "compare": Check(command("compare"), 200),
    }


def variants() -> dict[str, Check]:
    """Everything else that is registered: compressions, aggregations, optimizers, faults and others."""
    others = {name: options for name, options in SCENARIOS.items() if name not in STRATEGIES}
    return {f"simulation: {name}": Check(simulation(name, options)) for name, options in others.items()}


def carry_out(check: Check, device: str) -> dict[str, Any]:
    """The result of a check, with torch's warnings about operations that give other bits each time."""
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        try:
            found = check.act(device)
            result = {"word": "passes", "text": found.text, "figures": found.figures}
        except Skipped as reason:
            result = {"word": "skipped", "text": str(reason)}
        except Failed as reason:
            result = {"word": "fails", "text": str(reason)}
        except UserError as reason:  # such as a package that is not installed
            result = {"word": "skipped" if "pip install" in str(reason) else "fails", "text": str(reason)}
    if varying := {str(warning.message).partition(".")[0] for warning in heard if "determinis" in str(warning.message)}:
        result["warnings"] = sorted(varying)
    return result
