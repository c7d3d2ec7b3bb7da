"""The strategy ``"auto"`` in a script: the first steps are a trial, after which the rule chooses.

On a fast link, the trial uses all-reduce. Otherwise the workers take local steps, whose progress the chosen strategy
sends later. With all-reduce and DiLoCo, the run therefore usually has the weights that it would have with that strategy
from the start.

If the link changes later, a new trial runs with the present strategy. DiLoCo stays, because it would lose its state.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from itertools import chain, pairwise
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import LBFGS

from manyhands.clusters.processes.account import Timestamp
from manyhands.clusters.processes.channel import BackgroundGather
from manyhands.clusters.processes.means.ddp import sparse_bytes
from manyhands.learner.state import checksum
from manyhands.scripts.distribute.accounts import Overheads
from manyhands.scripts.distribute.auto.coding_time import eden_seconds
from manyhands.scripts.distribute.auto.link import WorkersLink, measure_link
from manyhands.scripts.distribute.auto.link_follower import Gathering, LinkFollower, is_other_link
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.mean import WorkersMean
from manyhands.scripts.distribute.run_logger import RunLogger
from manyhands.scripts.distribute.start.checks import ENDLESS, not_optimized
from manyhands.scripts.distribute.steps.step import LoopStep
from manyhands.scripts.distribute.torch_private import count_compilations, local, tree_leaves
from manyhands.scripts.distribute.watchers.optimizer_kind import OptimizerKind
from manyhands.scripts.distribute.watchers.second_copies import may_keep_copy, optimizers_of, why_replicas_must_be_equal
from manyhands.scripts.distribute.watchers.step_times import leads_of, memory_at_peak
from manyhands.strategies import parse_strategy
from manyhands.strategies.auto import (
    CHOICES,
    COMPRESSED,
    GPU_COMPRESSION,
    DdpConditions,
    StrategyChoice,
    TrainingConditions,
    choose,
    pack_buckets,
)
from manyhands.strategies.helpers.capabilities import capabilities_of
from manyhands.updates.codes.eden import coded_bucket_bytes
from manyhands.updates.codes.eden_coder import bytes_by_bits
from manyhands.utils.config.units import format_rate
from manyhands.utils.machine.cores import busy_seconds
from manyhands.utils.machine.machine_memory import free_memory_of_rank
from manyhands.utils.terminal.notices import inform

CALL = "the choice of its strategy"
ALL_REDUCE, LOCAL_STEPS, EVERY_STEP = "all-reduce", "local-sgd:period=1000000", "local-sgd:period=1"
STREAMING_SGD = "streaming-sgd"
TRIAL_STEPS, MOST_TRIAL_STEPS = 4, 20
"""the first is not timed. The trial goes on until two steps agree, see `_has_settled`"""
PAUSE = 0.5
"""seconds by which two steps may always differ, so that a busy machine does not change the length of the trial"""
BUSY = 0.75
"""the share of a step for which a processor works, at least, if it waits for no device"""
ROOM_FOR_CHUNKS = 2**29


class _Moment(NamedTuple):
    """The sums of a rank at the end of a step."""

    computing: float
    elapsed: float
    overflows: float
    compilations: int
    processor_seconds: float
    updating: float


def _has_settled(told: Sequence[Mapping[str, Any]]) -> bool:
    """Whether two steps, in which no rank has compiled, have taken about equally long.

    torch.compile compiles again when a rank first meets another shape, and the ranks that wait for it are slow too.
    Other one-time work, such as the autotuning of cuDNN or Triton, shows only in the times.
    """
    slowest = map(max, zip(*(rank["computing"] for rank in told), strict=True))
    has_compiled = map(any, zip(*(rank["compilations"] for rank in told), strict=True))
    seconds = sorted(step for step, is_void in zip(slowest, has_compiled, strict=True) if not is_void)
    return len(seconds) > 1 and seconds[1] - seconds[0] <= max(seconds[0], PAUSE)


class StrategyChooser:
    """Measures the link and the first steps, and then changes the strategy. All ranks must make each call together.

    ``shares``: of each rank in the samples, in any unit.
    """

    _follows_ddp = False
    """whether the gradients travel in a DistributedDataParallel of the script"""

    def __init__(
        self,
        job: ScriptJob,
        step: LoopStep,
        mean: WorkersMean,
        overheads: Overheads,
        logger: RunLogger | None,
        shares: Sequence[float],
        optimizer_kind: OptimizerKind,
    ) -> None:
        self._job, self._step, self._node, self._weights = job, step, step.node, step.node.shared
        self._mean, self._overheads, self._logger = mean, overheads, logger
        self._shares, self._intervals = shares, mean.intervals
        self.optimizer_kind = optimizer_kind
        """replace it if the step has only a stand-in for the script's optimizer"""
        self._offloads = self._node.storage.offloads
        """whether the script has asked for that"""
        self._gradient_bytes = self._bytes_of(self._weights.parameters)
        self.bucket_bytes = coded_bucket_bytes(sum(parameter.nbytes for parameter in self._weights.parameters))
        """of the buckets in which eden would travel"""
        self.allows_eden = not (self._weights.is_sharded or self._offloads or isinstance(step.optimizer, LBFGS))
        """Shards would need a further copy, and LBFGS compares the gradients of several passes."""
        self._gradients: dict[Tensor, Timestamp] = {}
        """when each parameter has got its gradient in the present step of a trial"""
        self._sparse_bytes: dict[Tensor, int] = {}
        self.choice: StrategyChoice | None = None
        """None during the first trial, and for as long as there is only one worker"""
        self._running = ALL_REDUCE
        self._problem = ""
        """see `keep_replicas_equal`"""
        self._stays_exact = False
        self._moments: list[_Moment] = []
        self.link: WorkersLink | None = None
        """the one that the choice is for; None if there is only one worker"""
        self._changed_link: WorkersLink | None = None
        """the cause of a later trial, while that runs"""
        self._follower: LinkFollower | None = None
        self._paces: BackgroundGather | None = None
        self._first_buffers: list[object] = []
        """their checksums after the trial's first step"""
        self._trial = ALL_REDUCE
        if len(self._node.workers) > 1:
            self.link = measure_link(self._weights.ranks, self._weights.device, self._gradient_bytes)
            self._trial = self._strategy_of_trial(self.link)
            self._problem = "" if self._follows_ddp else self._doubt_about_optimizers()
        self.begin_trial()

    def _doubt_about_optimizers(self) -> str:
        """Name one that may undo an exchange of weights. The script may have given the run only the one it wraps."""
        optimizers = filter(may_keep_copy, [self._step.optimizer, *optimizers_of(set(self._weights.parameters))])
        names = chain(*self._job.gather(CALL, [type(optimizer).__name__ for optimizer in optimizers]))
        return next((f"{name}, which may keep a second copy of them" for name in names), "")

    def _bytes_of(self, parameters: Sequence[Tensor]) -> int:
        """Return the size of their gradients in all-reduce. A worker of several ranks sends float32."""
        return sum(one.numel() * (one.itemsize if self._weights.is_whole else 4) for one in parameters)

    def _strategy_of_trial(self, link: WorkersLink) -> str:
        if not all(self._job.gather(CALL, 4 * len(self._weights.part) <= self._free_host_memory())):
            return ALL_REDUCE
        return ALL_REDUCE if link.is_fast else LOCAL_STEPS

    def begin_trial(self) -> None:
        """Begin the trial, unless the choice is made. Call this again when a whole checkpoint is restored."""
        self._moments, self._changed_link, self._follower = [], None, None
        if problem := why_replicas_must_be_equal(self._step.optimizer, self._node.grid) or self._problem:
            self.keep_replicas_equal(problem)
        elif not self.choice and self._trial != ALL_REDUCE and not self._step.has_gradient:
            self._run(self._trial)

    def keep_replicas_equal(self, problem: str) -> None:
        """Average the gradients from the first step on. ``problem``: what would go wrong with other strategies."""
        self._problem = problem
        if not self.choice:
            self._run(ALL_REDUCE)

    def stay_exact(self, reason: str) -> None:
        """Choose exact all-reduce for good. All workers must have the same weights."""
        assert self.link
        self._stays_exact, self._changed_link, self._follower = True, None, None
        seconds = self.link.exchange_seconds
        self.choice = StrategyChoice(strategy=ALL_REDUCE, reason=reason, seconds_per_step=seconds, worth=1)
        self._run(ALL_REDUCE)

    @property
    def is_in_trial(self) -> bool:
        return bool(self.link) and (not self.choice or bool(self._changed_link))

    @property
    def _streams(self) -> bool:
        return self._node.capabilities.has_shared_weights

    @property
    def has_counted_means(self) -> bool:
        """Whether the rule knows what evaluations and saves cost, or has yet to choose. Then no warning is due."""
        return bool(self._intervals) or not self.choice

    def note_gradient(self, parameter: Tensor) -> None:
        """Note that a parameter has got its gradient in a step of the trial."""
        self._gradients[parameter] = self._node.timer.timestamp()
        if parameter.grad is not None and parameter.grad.is_sparse:
            self._sparse_bytes[parameter] = sparse_bytes(parameter.grad)

    def after_step(self) -> None:
        """Follow the link, or else time a step of the trial, and choose if it was the last one."""
        node = self._node
        if node.done >= node.plan.steps or (self._stays_exact and self.choice):
            return
        if not self.link:
            if self._running == LOCAL_STEPS:  # the others have left in the trial, and its first weights get old
                self._run(ALL_REDUCE)
            if node.done == 1:
                self._say("auto has nothing to choose, because there is only one worker")
        elif self.is_in_trial:
            self._time_step()
            self._gradients.clear()
        elif node.capabilities.keeps_replicas_equal or (self._streams and not self._step.overflows.scaler):
            # A scaler lets one worker skip its update, and the script may then wait for the others outside of a step.
            self._follow_link(self.link)

    def _follow_link(self, link: WorkersLink) -> None:
        assert self.choice
        self._follower = self._follower or LinkFollower(
            link,
            self.choice.seconds_per_step,
            start_gather=self._start_gather,
            measure=self._measure_again,
            clock=lambda: self._node.watch.now() / 1e9,
        )
        meets = self._follower.meets_after_next_step
        self._changed_link = self._follower.after_step()
        if meets:
            self._node.timer.lap("waiting", "for all")

    def _start_gather(self, numbers: Sequence[float]) -> Gathering:
        """Ranks that average each gradient have the numbers after the next step. Others must wait for each other."""
        if not self._node.capabilities.keeps_replicas_equal:
            return partial(self._job.gather, CALL, numbers, may_take_long=True)
        self._paces = self._paces or BackgroundGather(self._node.group_of_all, len(numbers))
        self._paces.start(numbers)
        return self._paces.result

    def _measure_again(self) -> WorkersLink:
        self._node.await_mean()  # its messages would share the link
        with self._overheads.counting("start"):
            link = measure_link(self._weights.ranks, self._weights.device, self._gradient_bytes)
        self._overheads.book()
        return link

    def _time_step(self) -> None:
        node = self._node
        if not self._moments:
            self._first_buffers = list(map(checksum, self._buffers()))
        node.timer.catch_up()
        account = node.account
        overflows = account.figures.get("overflows", 0)
        computing, elapsed = account.ledger.compute / 1e9, node.watch.now() / 1e9
        self._moments.append(
            _Moment(computing, elapsed, overflows, count_compilations(), busy_seconds(), node.updates.seconds)
        )
        if len(self._moments) >= TRIAL_STEPS:
            self._end_trial()
            node.timer.lap("waiting", "for all")

    def _end_trial(self) -> None:
        """Choose, unless the times have not settled, or a scaler has skipped this step and has yet to react."""
        told = self._job.gather(CALL, self._report(), may_take_long=True)
        if any(rank["has_skipped"] for rank in told):
            return
        if len(self._moments) < MOST_TRIAL_STEPS and not _has_settled(told):
            return
        self._moments, self._follower = [], None
        if self._changed_link and not self._confirm_change():
            return
        choice = self._agree_on_choice(told)
        if self._needs_another_trial(choice):
            return
        needs_equal_replicas = capabilities_of(parse_strategy(choice.strategy)).keeps_replicas_equal
        if self._running == LOCAL_STEPS and needs_equal_replicas and not self._make_replicas_equal():
            choice = self._agree_on_choice([rank | {"allows_eden": False} for rank in told])
            if parse_strategy(choice.strategy).name == ALL_REDUCE:
                reason = "the link is fast enough for all-reduce, but the workers' optimizers differ by now"
                choice = replace(choice, strategy=EVERY_STEP, reason=reason)
        self._adopt(choice)

    def _agree_on_choice(self, told: Sequence[Mapping[str, Any]]) -> StrategyChoice:
        return StrategyChoice(**self._job.gather(CALL, asdict(self._choose(told)))[0])

    def _needs_another_trial(self, choice: StrategyChoice) -> bool:
        return False

    def _confirm_change(self) -> bool:
        """Measure once more, because a pause or an outage is no reason to leave a choice."""
        assert self.link
        assert self._changed_link
        link = min(self._changed_link, self._measure_again(), key=lambda link: link.exchange_seconds)
        self._changed_link = None
        if has_changed := is_other_link(self.link, link, step_seconds=0):
            self.link = link
        return has_changed

    def _report(self) -> dict[str, Any]:
        """What this rank tells the others about the trial."""
        steps = list(pairwise(self._moments))
        buffers = zip(self._buffers(), self._first_buffers, strict=True)
        first, last = self._moments[0], self._moments[-1]
        is_busy = last.processor_seconds - first.processor_seconds > BUSY * (last.computing - first.computing)
        allows_eden = self.allows_eden and (self._follows_ddp or not self._sparse_bytes)
        return {
            "computing": [end.computing - start.computing for start, end in steps],
            "update": min(end.updating - start.updating for start, end in steps),
            "elapsed": [end.elapsed - start.elapsed for start, end in steps],
            "compilations": [end.compilations - start.compilations for start, end in steps],
            "has_skipped": self._moments[-1].overflows > self._moments[-2].overflows,
            "free_memory": self._free_memory(),
            "free_host_memory": self._free_host_memory(),
            "buffer_bytes": sum(4 * buffer.numel() for buffer, first in buffers if checksum(buffer) != first),
            "allows_eden": allows_eden,
            "eden_seconds": self._time_eden() if allows_eden else 0.0,
            "sparse_bytes": sum(self._sparse_bytes.values()),
            "buckets": self._buckets(),
            "is_busy": is_busy and self._weights.device.type == "cpu",
        }

    def _buffers(self) -> list[Tensor]:
        return self._weights.tensors()[len(self._weights.parameters) :]

    def _buckets(self) -> tuple[tuple[float, float], ...]:
        """See `DdpConditions.buckets`."""
        now = self._node.timer.timestamp()
        self._node.timer.catch_up()
        parameters = self._weights.parameters
        leads = leads_of(parameters, self._gradients, now)
        if self._weights.is_divided and not self._follows_ddp:  # a worker of several ranks sends after the pass
            leads = [0.0] * len(leads)
        sizes = [self._sparse_bytes.get(parameter, parameter.nbytes) for parameter in parameters]
        return pack_buckets(sizes, leads, self.bucket_bytes)

    def _time_eden(self) -> float:
        """0 on a fast link, where an estimate is enough, and a GPU need not compile the kernels."""
        link = self._changed_link or self.link
        if self._streams or (link and link.is_fast):
            return 0.0
        weights = sum(parameter.numel() for parameter in self._weights.parameters)
        return eden_seconds(weights, self._node.grid.workers, self._weights.device)

    def _choose(self, told: Sequence[Mapping[str, Any]]) -> StrategyChoice:
        choice = choose(self._conditions(told))
        if self._problem:
            return replace(choice, reason=f"all workers need the same weights for {self._problem}; {choice.reason}")
        return choice

    def _free_memory(self) -> float:
        """The bytes that the strategy's state may take on the model's device."""
        device = self._weights.device
        if device.type != "cuda":
            return self._free_host_memory()
        return 0 if self._offloads else memory_at_peak(device)[0] - ROOM_FOR_CHUNKS

    def _free_host_memory(self) -> float:
        """The bytes that the strategy's state may take in the host's memory.

        Linux grants torch more than it has, and then kills a process without a word. The first weights are there
        already, and become a part of the state.
        """
        free = free_memory_of_rank(self._job.place.local_world)
        if (first_weights := self._node.first_weights) is not None and first_weights.is_cpu:
            free += first_weights.nbytes
        return free - ROOM_FOR_CHUNKS if self._weights.device.type == "cuda" else free

    def _conditions(self, told: Sequence[Mapping[str, Any]]) -> TrainingConditions:
        """Describe the trial for the rule. The fastest step of each rank counts, because a pause can only add time."""
        assert self.link
        node, grid, is_on_gpu = self._node, self._node.grid, self._weights.device.type == "cuda"
        seconds = [max(min(told[rank]["computing"]) for rank in row) for row in grid.rows]
        shares = [sum(self._shares[rank] for rank in row) / sum(self._shares) for row in grid.rows]
        updates = [min(told[rank]["update"] for rank in row) for row in grid.rows]
        hosts = zip(seconds, updates, shares, strict=True)
        alone, update = min((update + max(step - update, 0) / share, update) for step, update, share in hosts)
        hidden = 0.0
        if self._running == ALL_REDUCE:
            exposed = min(min(rank["elapsed"]) - min(rank["computing"]) for rank in told)
            hidden = max(0.0, self.link.exchange_seconds - exposed)
        fixed, per_weight = GPU_COMPRESSION
        slowest, sparse = max(told, key=lambda rank: min(rank["computing"])), max(one["sparse_bytes"] for one in told)
        dense = [parameter for parameter in self._weights.parameters if parameter not in self._sparse_bytes]
        return TrainingConditions(
            workers=grid.workers,
            ranks_per_worker=grid.ranks_per_worker,
            step_seconds=max(seconds),
            alone_seconds=alone,
            update_seconds=update,
            bandwidth=self.link.bandwidth,
            latency=self.link.latency,
            overlap_seconds=hidden,
            weights=sum(parameter.numel() for parameter in self._weights.parameters),
            gradient_bytes=self._bytes_of(dense) + grid.world * sparse // 2,  # Gloo gathers sparse gradients
            eden_bytes=bytes_by_bits([parameter.shape for parameter in dense], uncoded=sparse),
            backward=DdpConditions(buckets=slowest["buckets"], is_processor_busy=slowest["is_busy"]),
            compression_seconds=fixed + per_weight * node.layout.parameters if is_on_gpu else None,
            eden_seconds=max(rank["eden_seconds"] for rank in told) or None,
            buffer_bytes=max(rank["buffer_bytes"] for rank in told),
            steps=node.plan.steps if node.plan.steps < ENDLESS else None,
            free_memory=None if self._streams else min(rank["free_memory"] for rank in told),
            optimizer_is_adaptive=self.optimizer_kind.is_adaptive,
            optimizer_is_plain=self.optimizer_kind.is_plain,
            can_offload=is_on_gpu,
            free_host_memory=min(rank["free_host_memory"] for rank in told),
            intervals=self._intervals,
            allowed=self._allowed(told),
        )

    def _allowed(self, told: Sequence[Mapping[str, Any]]) -> frozenset[str]:
        if self._streams:
            return frozenset({STREAMING_SGD})
        allowed = CHOICES
        if self._problem:
            allowed &= {ALL_REDUCE, COMPRESSED}
        if self._offloads:
            allowed -= {STREAMING_SGD}  # its state cannot leave the device
        if not all(rank["allows_eden"] for rank in told):
            allowed -= {COMPRESSED}
        return allowed

    def _make_replicas_equal(self) -> bool:
        """Give all workers their mean, and the first one's optimizer state. False if more than tensors differs."""
        if not_optimized(self._weights.model, self._step.optimizer):  # we cannot reach a second optimizer
            return False
        scaler = self._step.overflows.scaler
        state = self._step.optimizer.state_dict()
        leaves = tree_leaves([state | {"state": sorted(state["state"].items(), key=lambda item: str(item[0]))}])
        outline = [leaf.shape if isinstance(leaf, Tensor) else leaf for leaf in leaves], scaler and scaler.state_dict()
        outlines = self._job.gather(CALL, repr(outline))
        if self._node.grid.differ_between_workers(outlines):
            return False
        with self._job.off_the_clock(), self._overheads.counting("start"):
            self._mean.put_into_model()
            for leaf in leaves:
                if isinstance(leaf, Tensor):
                    self._weights.ranks.take_from_worker(local(leaf), 0)
        return True

    def _adopt(self, choice: StrategyChoice) -> None:
        if self._stays_exact and choice.strategy.startswith(ALL_REDUCE):  # that of a checkpoint
            choice = replace(choice, strategy=ALL_REDUCE, reason="the gradients must travel exactly")
        earlier, self.choice = self.choice, choice
        self._run(choice.strategy)
        if not earlier:
            self._say(choice.describe(with_condition=not self._job.has_said_condition))
            self._job.has_said_condition |= choice.worth > 1
        elif self.link and choice.strategy != earlier.strategy:
            rate = format_rate(float(f"{8 * self.link.bandwidth:.2g}") / 8)
            self._say(f'step {self._node.done:,}: the link now has {rate}, so auto changes to "{choice.strategy}"')

    def _run(self, text: str) -> None:
        """Run this strategy. During local steps, the first weights wait in the host's memory, to become an anchor."""
        strategy = parse_strategy(text)
        capabilities = capabilities_of(strategy)
        offloads = self._offloads or bool(self.choice and self.choice.offload)
        if text == LOCAL_STEPS:
            capabilities, offloads = replace(capabilities, initial_weights="anchor"), True
        if (text, offloads) != (self._running, self._node.storage.offloads):
            self._step.change_strategy(strategy, capabilities, offloads=offloads)
        self._running = text
        if self._logger:
            self._logger.note_strategy(self._node, self.choice)

    def _say(self, line: str) -> None:
        if self._job.place.local_rank == 0:
            inform(line)

    def state_dict(self) -> dict[str, Any]:
        choice = self.choice and asdict(self.choice)
        link = self.link and list(self.link)
        return {"running": self._running, "choice": choice, "workers": self._node.grid.workers, "link": link}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Run the strategy of a checkpoint. Call this before that strategy's own state is restored.

        If workers have joined or left, a run with all-reduce chooses again. Other strategies have a state, and stay.
        """
        choice, workers = state["choice"] and StrategyChoice(**state["choice"]), self._node.grid.workers
        if choice and state.get("workers", workers) != workers:
            reason = "the run keeps its choice, although workers have joined or left"
            kept = replace(choice, worth=1, remark="", reason=reason)
            choice = None if parse_strategy(choice.strategy).name == ALL_REDUCE else kept
        elif choice and state.get("link"):  # so that another link counts as a change
            self.link = WorkersLink(*state["link"])
        self.choice = None
        if choice:
            self._adopt(choice)
        else:
            self._run(state["running"])
