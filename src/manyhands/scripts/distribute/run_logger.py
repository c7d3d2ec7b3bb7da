"""The run folder of a script, which rank 0 writes."""

import json
import secrets
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from torch.optim import SGD, Optimizer

from manyhands.nodes.accounts.ledger import NodeAccount
from manyhands.nodes.layout import Layout
from manyhands.runs.environment import accelerators, hardware, revision, versions
from manyhands.runs.folder import HISTORY, RunFolder, disk_errors, free_path
from manyhands.runs.format import StepRecord, timestamp
from manyhands.scripts.distribute.start.checks import ENDLESS, initial_rate_of
from manyhands.scripts.distribute.steps.node import ScriptNode
from manyhands.scripts.distribute.torch_private import original_module
from manyhands.strategies.auto import StrategyChoice
from manyhands.trainer.callback import Row
from manyhands.trainer.options.cluster import Processes
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.results.early import position_among
from manyhands.trainer.results.recorder import counted_by, logged_by, write_ledger, write_trace
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import RunError, UserError
from manyhands.utils.measures import ACCURACY, LOSS
from manyhands.utils.terminal.notices import notify

FILES = (HISTORY, "ledger.json", "trace.json", "step.json", "evaluation.json", "run.json")


def describe(node: ScriptNode, optimizer: Optimizer, number: int, habits: Json) -> Json:
    """The content of ``run.json``. ``number``: of the model among those that the script trains together, from 1.

    ``habits``: what the script or its library has told about its loop.
    """
    file, strategy, workers = Path(sys.argv[0] or "python"), node.strategy, len(node.workers)
    weights, batch_size = node.shared, node.batch_size or None
    ours = Specification(
        strategy=strategy, cluster=Processes(), workers=workers, epochs=node.plan.total, seed=node.seed
    )
    task = f"script/{file.stem}-{type(original_module(weights.model)).__name__}"
    theirs = {
        "task": task if number == 1 else f"{task}-{number}",
        "partition": "own",
        "batch_size": batch_size,
        "optimizer": _describe_optimizer(optimizer),
        "lr": initial_rate_of(optimizer),
    }
    if (ranks := node.grid.ranks_per_worker) > 1:
        theirs |= {"ranks_per_worker": ranks, "batch_size": batch_size and batch_size * ranks}
    stated = {key: ours.to_json()[key] for key in ("strategy", "cluster", "workers", "epochs", "seed")}
    return {
        "status": "running",
        "error": None,
        "created": timestamp(),
        "host": socket.gethostname(),
        "command": None,
        "script": {
            "file": file.name,
            "run": secrets.token_hex(8),
            "sharded": weights.is_sharded,
            "accelerators": list(accelerators()),
            **habits,
        },
        "specification": stated | theirs,
        "versions": versions(),
        "hardware": hardware(),
        "revision": revision(),
        "clock": "real",
        "device": {"chosen": weights.device.type},
        **_transport(node),
        "model": Layout.of(weights.model).to_json(),
        "nodes": [{"rank": rank, "role": "worker"} for rank in range(workers)],
        "method": traits_of(strategy).method(),
        "facts": traits_of(strategy).facts(workers, node.plan.total),
        "warnings": [],
    }


def _transport(node: ScriptNode) -> Json:
    """In a script, threads send the messages of streaming SGD, and always over sockets."""
    transport = node.links.transport
    if transport == "shared-memory" and node.capabilities.has_shared_weights:
        transport = "gloo"
    return {"transport": transport} if transport else {}


def _describe_optimizer(optimizer: Optimizer) -> Json:
    described: Json = {"name": type(optimizer).__name__}
    if isinstance(optimizer, SGD):
        described["momentum"] = max(float(group["momentum"]) for group in optimizer.param_groups)
    return described


class RunLogger:
    """Locks the folder at once, but changes it only when it is clear whether the script resumes."""

    def __init__(self, path: Path, node: ScriptNode, record: Json) -> None:
        self._folder = RunFolder(path)
        self._record: Json = {"name": path.name, **record}
        self._steps_per_epoch = node.plan.steps_per_epoch if node.plan.steps < ENDLESS else None
        self._workers = len(node.workers)
        self._exchanges = traits_of(node.strategy).exchanges(node.plan)
        self._is_begun = False
        self._rows = 0
        self._last: Row = {}
        if self._folder.is_begun() and "script" not in self._folder.read_run():
            raise UserError(f"{path} has the run of a task: choose another `out`")
        self._lock = ExitStack()
        self._lock.enter_context(self._folder.locked())

    @property
    def name(self) -> str:
        """The random name by which a checkpoint finds its run again."""
        return str(self._record["script"]["run"])

    def before_unlocking(self, write: Callable[[], None]) -> None:
        """Let `close` call this function while the folder is still locked."""
        self._lock.callback(write)

    def note_strategy(self, node: ScriptNode, choice: StrategyChoice | None) -> None:
        """Record the strategy that ``auto`` runs now."""
        strategy = node.strategy
        self._exchanges = traits_of(strategy).exchanges(node.plan)
        changes: Json = {
            "specification": self._record["specification"]
            | {"strategy": Specification(strategy=strategy).to_json()["strategy"]},
            "method": traits_of(strategy).method(),
            "facts": traits_of(strategy).facts(self._workers, node.plan.total)
            | ({"auto": str(choice)} if choice else {}),
        }
        if choice:
            changes["auto"] = {"strategy": choice.strategy, "offload": choice.offload, "reason": choice.reason}
        self._update(**changes)

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Record an optimizer that the run has found by itself."""
        theirs = {"optimizer": _describe_optimizer(optimizer), "lr": initial_rate_of(optimizer)}
        self._update(specification=self._record["specification"] | theirs)

    def write_step(self, record: StepRecord) -> None:
        with suppress(UserError, RunError):  # a full disk must not end the training here
            self._folder.write_json("step.json", record)

    def write_evaluation(self, evaluation: Json) -> None:
        self.begin()
        self._folder.write_json("evaluation.json", evaluation)

    def begin(self) -> None:
        """Start a new run, unless one is under way. An earlier one moves to another folder."""
        if self._is_begun:
            return
        path = self._folder.path
        if (path / HISTORY).exists():
            with disk_errors(aside := free_path(path.with_name(f"{path.name}-earlier"))):
                aside.mkdir()
                for file in filter(Path.exists, (path / name for name in FILES)):
                    file.rename(aside / file.name)
            RunFolder(aside).update_run(name=aside.name)
            notify(f"{path} had a run already, which is now in {aside}")
        with disk_errors(path):
            (path / "step.json").unlink(missing_ok=True)  # of a run that was killed before its first row
        self._folder.fill({"run.json": self._record})
        self._is_begun = True

    def _holds(self, name: str, contents: Sequence[str]) -> bool:
        """Whether the folder has the run whose `contents` these are, or else that of this name."""
        if contents:
            name = json.loads(contents[0])["script"]["run"]
        return (self._folder.path / "run.json").exists() and self._folder.read_run()["script"]["run"] == name

    def has_finished(self, name: str, contents: Sequence[str]) -> bool:
        """Whether the folder has the run that `resume` would continue, and says that it has finished."""
        return self._holds(name, contents) and self._folder.read_run()["status"] == "finished"

    def resume(self, name: str, step: int, contents: Sequence[str] = ()) -> None:
        """Go on after this step with the run whose `contents` these are, or else that of this name, if it is here."""
        record, *saved_rows = contents or [""]
        is_here = self._holds(name, contents)
        if not (is_here or contents):
            return
        if not is_here:
            self._is_begun = False
            self.begin()
        if not (is_here and self._has_rows(saved_rows)):  # another host has written the folder meanwhile
            self._folder.write_bytes(HISTORY, "".join(saved_rows).encode())
            self._folder.write_bytes("run.json", record.encode())
        rows = [row for row in self._folder.read_history() if row.get("step", 0) <= step]
        self._folder.cut_rows(HISTORY, len(rows))
        self._rows, self._last = len(rows), rows[-1] if rows else {}
        stored, present = self._folder.read_run(), self._record
        changed = {key: present["specification"][key] for key in ("epochs", "workers", "batch_size")}
        self._record, self._is_begun = stored, True
        self._update(
            status="running",
            error=None,
            resumed=True,
            host=socket.gethostname(),
            specification=stored["specification"] | changed,
            **{key: present[key] for key in ("name", "nodes", "facts")},
        )

    def _has_rows(self, lines: Sequence[str]) -> bool:
        """Whether the history begins with these rows, or with amended ones."""
        times = [json.loads(line)["seconds"] for line in lines]
        return times == [row["seconds"] for row in self._folder.read_history()[: len(lines)]]

    def contents(self) -> list[str]:
        """The text of ``run.json``, and then each line of the history; nothing before the run has begun."""
        if not self._is_begun:
            return []
        history = self._folder.path / HISTORY
        with disk_errors(self._folder.path):
            lines = history.read_text(encoding="utf-8").splitlines(keepends=True) if history.exists() else []
            return [(self._folder.path / "run.json").read_text(encoding="utf-8"), *lines]

    def record(
        self, step: int, seconds: float, accounts: Sequence[NodeAccount], entries: Row, estimates: Row | None = None
    ) -> None:
        """Write the row of a step, or add to it if it is there. ``estimates`` are only for a new row."""
        losses = sum(account.loss_samples for account in accounts)
        row = {
            "seconds": seconds,
            "epoch": step / self._steps_per_epoch if self._steps_per_epoch else None,
            "completed": step // self._steps_per_epoch if self._steps_per_epoch else 0,
            **position_among(self._exchanges, step, self._workers),
            "samples": accounts[0].samples * self._workers,
            "train_loss": sum(account.loss_sum for account in accounts) / losses if losses else None,
            "test_loss": None,
            **(estimates or {}),
        }
        if figures := counted_by(accounts):
            row["figures"] = figures
        self.begin()
        if self._last.get("step") == step:
            self.amend(entries, logged_by(accounts))
        else:
            self._rows, self._last = self._rows + 1, row
            self._append(entries, logged_by(accounts))

    def amend(self, entries: Row, logged: Mapping[str, float | None]) -> None:
        """Add to the last row. This reads the whole history."""
        self._folder.cut_rows(HISTORY, self._rows - 1)
        self._append(entries, logged)

    def _append(self, entries: Row, logged: Mapping[str, float | None]) -> None:
        self._last |= entries
        if logged:
            self._last["logged"] = {**self._last.get("logged", {}), **logged}
        self._folder.append_row(HISTORY, self._last)
        known = self._record.get("metrics", [])
        metrics = [one.to_json() for one in (ACCURACY, LOSS) if one.key in entries or one.to_json() in known]
        if metrics[:1] != known:
            self._update(metrics=metrics[:1])

    def record_accounts(self, seconds: float, accounts: Sequence[NodeAccount], *, traced: bool) -> None:
        """Write the ledger so far, and if the accounts are ``traced``, the trace."""
        write_ledger(self._folder, dict(enumerate(one.ledger for one in accounts)), "real", self._workers, seconds)
        if traced:
            write_trace(self._folder, dict(enumerate(one.trace for one in accounts)), "real", self._workers)

    def close(self, status: str, error: str | None, warnings: Sequence[str]) -> None:
        with self._lock:
            if self._is_begun:
                warnings = list(dict.fromkeys([*self._record.get("warnings", ()), *warnings]))
                self._update(status=status, error=error, warnings=warnings)

    def _update(self, **changes: object) -> None:
        self._record |= changes
        if self._is_begun:
            self._folder.update_run(**changes)
