"""``manyhands plan``: how to train a model on some GPUs, and how long it takes."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from manyhands.advice.plan.software import Kernels, Loss, MemoryFormat, Software, Weights
from manyhands.cli.parser.flags import AsJson, parse
from manyhands.learner.lora import Lora
from manyhands.optim.optimizers import Optimizer
from manyhands.trainer.options.cluster import slow_nodes
from manyhands.utils.bounds import Bounds, Count, NotNegative
from manyhands.utils.errors import UserError
from manyhands.utils.terminal import terminal

if TYPE_CHECKING:
    from manyhands.advice.plan.job import TrainingJob
    from manyhands.advice.plan.listing import PlanListing

DESCRIPTION = """Find the fastest way to train a model on some GPUs, with its time, memory and cost.

This searches DDP, ZeRO and FSDP, tensor and pipeline parallelism, micro-batches, recomputation, precision,
and fewer GPUs. Between hosts, it also tries what strategy="auto" would choose, and counts its extra steps.
It needs no GPU, weights or data. The answer is that of manyhands advise --model, with a table of the layouts.

Models by name: gpt2, gpt3-175b, llama-2-7b, llama-3.2-1b, llama-3.1-8b, llama-3.1-70b, mistral-7b and others."""


@dataclass(frozen=True, kw_only=True)
class PlanOptions:
    """The options of ``manyhands plan``."""

    first = (
        "--model --gpu --hosts --per-host --network --context --batch --lora --weights --layout --tokens --price --json"
    )
    examples = (
        "manyhands plan --model llama-3.1-8b --gpu h100 --hosts 4 --network 400Gbit/s",
        "manyhands plan --model llama-3.1-8b --gpu a100 --per-host 1 --lora rank=16",
    )

    model: str = "llama-3.2-1b"
    """a well-known model, a Hugging Face config.json or name, or a task such as cifar10/resnet50 or FILE.py:NAME"""
    gpu: str = "a100"
    """a100, a100-40gb, h100, h200, v100, t4, l4, a10g, l40s, a6000, a100-pcie, rtx3060 to rtx5090 and others, one for
    each host as in rtx3090,rtx3060, or a JSON file from manyhands calibrate"""
    hosts: Annotated[int, Bounds(least=1, most=100_000)] | None = None
    """number of machines; default: 1, or one for each --gpu"""
    per_host: Annotated[int, Bounds(least=1, most=1000)] = 8
    """GPUs in each machine"""
    network: str = "100Gbit/s"
    """network of each host, for all its GPUs together: name (10G, wan …) or rate, maybe with a latency: 1Gbit/s,1ms"""
    context: Annotated[int, Bounds(least=1, most=10_000_000)] | None = None
    """tokens in a sample; default: 2048, or that of the task"""
    batch: Annotated[int, Bounds(least=1, most=100_000_000)] | None = None
    """samples in a step of the whole cluster; default: 8 for each GPU"""
    lora: Lora | None = None
    """train only adapters of the dense layers, e.g. rank=16"""
    weights: Weights | None = None
    """how weights are stored. With --lora, this applies to the frozen weights, and nf4 is QLoRA. Otherwise it also
    applies to the gradients and the optimizer's state; default: fp32, or bf16 with --lora, or as the task has them"""
    kernels: Kernels | None = None
    """whether your script uses plain PyTorch (eager), or fused kernels, as with torch.compile or Liger; default: fused,
    or eager for a task"""
    loss: Loss | None = None
    """how your script computes the cross-entropy. For each logit, plain keeps 12 bytes, fused keeps 6, and chunked
    keeps none. The default is fused. It is chunked with --lora or --weights bf16, and plain with --kernels eager. For a
    task, it is what the task does"""
    memory_format: MemoryFormat | None = None
    """memory layout of the images in convolutions; default: channels-last, with a range that covers both"""
    layout: str = ""
    """one plan instead of a search, e.g. data=64,zero=3,micro-batch=8,recompute=full; it also takes tensor, pipeline,
    chunks, precision (mixed, tf32, fp32) and outer"""
    tokens: Annotated[float, Bounds(least=1, most=1e18)] | None = None
    """tokens of the whole training, e.g. 20e9, or samples if the model has no tokens; with this, the plan also says how
    many days the training takes"""
    steps: Count | None = None
    """steps of the whole training, instead of --tokens"""
    price: NotNegative | None = None
    """price of one GPU for an hour; with this, the plan also has the cost"""
    sites: Count = 1
    """number of sites, each with the same number of hosts"""
    uplink: str = ""
    """link of each site to the others, e.g. 1Gbit/s,20ms"""
    slow: tuple[str, ...] = ()
    """slow GPUs as RANK:FACTOR; with 3:1.5, GPU 3 takes 50 % longer"""
    strategy: tuple[str, ...] = ()
    """strategies with little communication to try in place of auto's choice, as in streaming-diloco:period=50"""
    inside: str = ""
    """rate of each GPU's link within its host; default: NVLink or PCIe, as the GPU has it"""
    memory: str = ""
    """memory that each GPU has for tensors, e.g. 30GB; default: 96 % of the GPU's"""
    optimizer: Optimizer | None = None
    """optimizer; default: the task's own, or adamw"""
    out: Path | None = None
    """a new folder for the report; default: one in runs/, or none with --json"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and where the results are"""


def run(argv: Sequence[str]) -> int:
    options = parse(PlanOptions, argv, "manyhands plan", DESCRIPTION)
    if options.steps and options.tokens:
        raise UserError("--steps and --tokens both give the length of the training: use one of them")
    if options.price is not None and not (options.tokens or options.steps):
        raise UserError("--price needs the length of the training: add --tokens, e.g. --tokens 20e9")

    from manyhands.report.builders.plan import PLAN, plan_sheet
    from manyhands.report.views import print_plan, write_sheet
    from manyhands.runs.folder import RunFolder, new_run_path
    from manyhands.runs.migrations import stamped

    listing, needs_page = _listing(options, job_of(options)), bool(options.out) or not options.json
    with terminal.bar("planning", None, ""):
        content = listing.to_json(has_chart=needs_page)
    if not needs_page:
        print(json.dumps(stamped(content)))
        return 0
    folder = RunFolder.create(options.out or new_run_path(Path("runs"), "plan"), {PLAN: content})
    write_sheet(plan_sheet(content, trusted=True), page := folder.path / "report.html")
    if options.json:
        print(json.dumps({"folder": str(folder.path), "report": str(page)} | stamped(content)))
        return 0
    if not options.quiet:
        print_plan(content)
    print(folder.path)
    return 0


def job_of(options: PlanOptions) -> "TrainingJob":
    """The model and the cluster that the options name. Raises UserError if there are none like that."""
    from manyhands.advice.of_model import job_on
    from manyhands.advice.options import AdviceOptions
    from manyhands.advice.plan.catalogue import find_model
    from manyhands.advice.resources import Resources
    from manyhands.trainer.options.networks import parse_network

    cluster = AdviceOptions(
        gpu=options.gpu,
        hosts=options.hosts or len(options.gpu.split(",")),
        per_host=options.per_host,
        network=options.network,
        slow=slow_nodes(options.slow),
    )
    return job_on(
        find_model(options.model, options.context, options.lora),
        Resources.of(cluster),
        batch=options.batch,
        optimizer=options.optimizer,
        software={field.name: getattr(options, field.name) for field in fields(Software)},
        memory=options.memory,
        inside=options.inside,
        sites=options.sites,
        uplink=parse_network(options.uplink) if options.uplink else None,
    )


def _listing(options: PlanOptions, job: "TrainingJob") -> "PlanListing":
    from manyhands.advice.between_hosts import without_auto
    from manyhands.advice.of_model import ModelAnswer
    from manyhands.advice.plan.layout import read_layout
    from manyhands.advice.plan.listing import PlanListing
    from manyhands.advice.plan.search import SearchResult, best_with, search
    from manyhands.strategies import parse_strategy

    strategies = without_auto([parse_strategy(text) for text in options.strategy])
    tokens = options.steps * job.tokens_per_step if options.steps else options.tokens
    if options.layout:
        plan = best_with(job, job.complete(read_layout(options.layout)))
        ranking, answer = SearchResult([plan], []), ModelAnswer.of_plan(job, plan, tokens)
    else:
        with terminal.bar("searching", 1, "") as line:
            ranking = search(job, line.move)
            answer = ModelAnswer.search(job, strategies, tokens, ranking)
    return PlanListing(answer=answer, ranking=ranking, strategies=strategies, price=options.price)
