"""The options of an advice, which the command and the function share. Importing them loads no torch."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal

from manyhands.advice.plan.software import Weights
from manyhands.learner.lora import Lora
from manyhands.optim.optimizers import Optimizer
from manyhands.tasks.partition import Iid, Partition
from manyhands.utils.bounds import Bounds, Count, Finite, Positive, Whole
from manyhands.utils.config.values import accept_fields
from manyhands.utils.errors import UserError

USUAL_INTERVALS = (500,)
"""the steps between two saves, and between two evaluations, by Trainer's defaults"""
ONLY_FOR = {
    "--task": ("target", "partition", "epochs", "lr", "samples", "augment", "precision"),
    "--model": ("batch", "lora", "weights"),
    "--run": ("pretraining",),
    "--task or --model": ("optimizer", "kernels"),
    "--model or --run": ("context", "tokens", "intervals"),
}
"""the options that not all sources take"""


@dataclass(frozen=True, kw_only=True)
class AdviceOptions:
    """All but the task, the strategies and the budget, which can be objects in Python."""

    model: str | None = None
    """a well-known model such as llama-3.2-1b, a Hugging Face config.json or name, or the model of a task"""
    run: Path | None = None
    """the folder of your script, as in manyhands.distribute(…, out=FOLDER), or Trainer's output_dir"""
    gpu: str | None = None
    """a100, h100, l40s, rtx4090 and the others of manyhands plan, or one for each host: rtx3090,rtx3060; default: a100
    for a model, otherwise as measured"""
    hosts: Count | None = None
    """number of machines"""
    per_host: Count = 1
    """GPUs or workers in each machine, which share its --network"""
    workers: tuple[Count, ...] = ()
    """total number of GPUs or workers; default: --hosts × --per-host or 8. A task tries each number that you give, and
    by default also 1, 2 and 4"""
    network: str = "1G"
    """network by name (1G, 10G, wan, 4g …), as in 100Mbit/s or 300Mbit/s,1ms, or a file from manyhands calibrate"""
    slow: tuple[str, ...] = ()
    """slow nodes as RANK:FACTOR; with 3:4, node 3 takes four times as long"""
    profile: str = ""
    """a device profile to use instead of --gpu, such as a JSON file from manyhands calibrate"""
    strict: bool = False
    """fail, instead of warning, if the profile is from another task or machine"""
    steps: Count | None = None
    """steps of the whole training. For --model, each step has a whole --batch. For --run, count them as your script
    does. For --task, count those that one worker takes alone"""
    tokens: Annotated[float, Bounds(least=1, most=1e18)] | None = None
    """tokens of the whole training, e.g. 20e9, or samples if the model has no tokens"""
    intervals: tuple[Count, ...] = ()
    """steps between evaluations, and between saves; default: those of the run, or 500"""
    batch: Annotated[int, Bounds(least=1, most=100_000_000)] | None = None
    """for a model, the samples in a step of all GPUs together; default: 8 for each GPU"""
    context: Annotated[int, Bounds(least=1, most=10_000_000)] | None = None
    """tokens in a sample; default for a model: 2048"""
    lora: Lora | None = None
    """for a model, train only adapters of the dense layers, e.g. rank=16"""
    weights: Weights | None = None
    """how a model's weights are stored, as in manyhands plan; nf4 with --lora is QLoRA"""
    pretraining: bool = False
    """say that the script of --run pretrains a language model. The advice then estimates from published runs how many
    more steps DiLoCo needs"""
    target: Finite | None = None
    """accuracy to reach, or value of the task's first metric; default: a little less than one worker reaches, or 0.9
    in the quick estimate"""
    batch_size: tuple[Count, ...] = ()
    """batch sizes of each worker. With --budget, the default is that of the task, or else 32. The quick estimate tries
    16 and 64. With --run, each worker gets an equal share of the run's total batch"""
    partition: Partition = field(default_factory=Iid)
    """with --budget, how the samples are divided among the workers"""
    precision: Literal["fp32", "tf32", "bf16", "fp16"] = "fp32"
    """with --budget, the precision of the computation, as in manyhands train"""
    kernels: Literal["auto", "torch", "eager", "fused"] = "auto"
    """which kernels the advice assumes. torch and eager both mean plain PyTorch. auto and fused both mean the kernels
    of manyhands train for a task, and fused kernels for a model"""
    epochs: Count | None = None
    """the largest number of epochs for which one worker trains; default: 10, or fewer if there is no --target and the
    budget is small"""
    lr: Positive | None = None
    """learning rate, from which the tuning starts; default: that of the optimizer"""
    optimizer: Optimizer | None = None
    """optimizer; default: that of the task, or adamw for a model, or sgd, which the quick estimate assumes"""
    augment: bool = False
    """crop and flip the training images at random"""
    samples: Count | None = None
    """train on N samples that stand for the dataset; default: all"""
    seed: Whole = 0
    """seed of all random numbers"""

    def __post_init__(self) -> None:
        accept_fields(self, "--")

    @property
    def is_eager(self) -> bool:
        return self.kernels in ("torch", "eager")

    def check(self, *, has_task: bool) -> None:
        """Raise UserError unless there is exactly one source, and it takes all options that were changed."""
        sources = {"--task": has_task, "--model": self.model is not None, "--run": self.run is not None}
        named = [option for option, is_given in sources.items() if is_given]
        if len(named) != 1:
            raise UserError("advise takes exactly one of --task, --model and --run")
        defaults = AdviceOptions()
        for takers, names in ONLY_FOR.items():
            for name in names:
                if named[0] not in takers and getattr(self, name) != getattr(defaults, name):
                    raise UserError(f"--{name.replace('_', '-')} is for {takers}, not for {named[0]}: remove it")
        if self.steps and self.tokens:
            raise UserError("--steps and --tokens both give the length of the training: use one of them")
        if len(self.intervals) > 2:
            raise UserError("--intervals takes at most two numbers: the steps between evaluations, and between saves")
        if self.run is not None and len(self.batch_size) > 1:
            raise UserError("a run has one batch: give one --batch-size")
        if has_task and self.gpu and "," in self.gpu:
            raise UserError("a task takes only one --gpu: add --slow for slower workers, or use --model or --run")
        if self.gpu and self.profile:
            raise UserError("--gpu and --profile both name the device: use one of them")
        if self.model is not None and len(self.batch_size) + bool(self.batch) > 1:
            raise UserError("a model has one batch: give --batch for all GPUs together, or one --batch-size for each")
