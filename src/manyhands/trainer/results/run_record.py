"""``run.json``: what the trainer writes there at the start, and what it reads from it to go on."""

import json
import shlex
import socket
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from manyhands.runs.corrections import CORRECTIONS
from manyhands.runs.environment import hardware, revision, versions
from manyhands.runs.folder import RunFolder, digest_of_weights
from manyhands.runs.format import timestamp
from manyhands.runs.guessing import POOR_RESULT
from manyhands.runs.reading import OWN_MODELS
from manyhands.strategies.auto import AUTO, short_run_warning
from manyhands.strategies.single import Single
from manyhands.tasks.keras_models import AdaptedModel
from manyhands.trainer.checks.chosen_layers import layer_warnings
from manyhands.trainer.checks.own_strategy import must_earn_epsilon, privacy_warnings
from manyhands.trainer.checks.stability import warnings
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification, own_code, read_specification, with_defaults
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.recognition.own_parts import is_in_files
from manyhands.trainer.results.understood import understood
from manyhands.trainer.runtime import Runtime
from manyhands.trainer.stored.earlier_privacy import uncounted_runs_warnings, with_earlier_rounds
from manyhands.trainer.stored.earlier_runs import earlier_runs, other_split_warnings
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.errors import UserError
from manyhands.utils.pytorch.device import read_device
from manyhands.utils.pytorch.paging import paged


def describe_run(runtime: Runtime, fingerprint: Json, backend_entries: Json, path: Path) -> Json:
    """The content of ``run.json`` for a new run in the folder ``path``."""
    experiment, specification = runtime.experiment, runtime.experiment.specification
    samples, beginning = experiment.split.sizes, experiment.beginning
    workers = [{"rank": rank, "role": "worker", "samples": samples[rank]} for rank in experiment.workers]
    servers = [{"rank": rank, "role": "server", "samples": 0} for rank in experiment.servers]
    with runtime.hardware.in_use(), paged(experiment.architecture.pages):
        stability_warnings = warnings(runtime)
    record: Json = {
        "name": path.name,
        "status": "running",
        "error": None,
        "reached": None,
        "created": timestamp(),
        "host": socket.gethostname(),
        "command": None,
        "specification": specification.to_json(),
        "versions": versions(),
        "hardware": hardware(),
        "revision": revision(),
        "clock": specification.cluster.clock,
        "executor": None,
        **backend_entries,
        "model": experiment.layout.to_json(),
        "metrics": [metric.to_json() for metric in experiment.task.metrics],
        "evaluations": {"dense": beginning.dense_evaluation},
        "understood": understood(experiment),
        "source": fingerprint,
        "known_corrections": len(CORRECTIONS),
        "nodes": workers + servers,
        "method": traits_of(specification.strategy).method(),
        "facts": _facts(experiment),
        "warnings": [
            *experiment.task.notes,
            *stability_warnings,
            *privacy_warnings(specification.strategy),
            *_length_warnings(experiment),
            *_constraint_warnings(experiment),
            *layer_warnings(experiment),
        ],
    }
    if specification.pretrained:
        record |= {"earlier_runs": earlier_runs(specification), "generation": beginning.generation}
        record["pretrained_digest"] = digest_of_weights(Path(specification.pretrained))
        record["facts"] = _with_earlier_privacy(record, specification)
        record["warnings"] += pretrained_warnings(experiment, record)
    if experiment.task.traits and experiment.task.traits.selects_by_loss:
        record["has_default_metrics"] = True
    if late_statistics := beginning.statistics:
        record["late_statistics"] = list(late_statistics)
    if is_in_files(specification) and not specification.task.startswith("custom/"):
        record["command"] = command_for(record, "--from", path / "run.json")
    return record


def pretrained_warnings(experiment: Experiment, record: Json) -> list[str]:
    """What a run does not take over from its ``--pretrained``, although you may expect it."""
    return [*other_split_warnings(experiment, record), *uncounted_runs_warnings(record)]


def describe_longer_run(record: Json, shorter: Experiment, longer: Experiment) -> Json:
    """The ``run.json`` of a run that grows, without what it has said about its end."""
    outdated = (POOR_RESULT, *_length_warnings(shorter))
    warnings = [warning for warning in record.get("warnings", ()) if not warning.startswith(outdated)]
    return {key: value for key, value in record.items() if key not in ("kept", "networks")} | {
        "status": "stopped",
        "error": None,
        "reached": None,
        "specification": longer.specification.to_json(),
        "grown_from": [*record.get("grown_from", ()), shorter.plan.total],
        "understood": understood(longer),
        "facts": _with_earlier_privacy(record | {"facts": _facts(longer)}, longer.specification),
        "warnings": [*warnings, *_length_warnings(longer)],
    }


def describe_copy(record: Json, path: Path) -> Json:
    """The ``run.json`` of a run's copy in the folder ``path``."""
    command = record.get("command") and command_for(record, "--from", path / "run.json")
    return record | {"name": path.name, "command": command}


def _with_earlier_privacy(record: Json, specification: Specification) -> Json:
    """The facts of a record, for a run that takes all its rounds."""
    return with_earlier_rounds(record, [(record["facts"].get("sampling_rate", 0.0), specification.total)])


def _length_warnings(experiment: Experiment) -> list[str]:
    """Only for runs that could use auto instead."""
    specification, plan = experiment.specification, experiment.plan
    if specification.size == 1 or experiment.mesh.holders > 1 or experiment.task.acting or experiment.has_own_update:
        return []
    warning = short_run_warning(specification.strategy, plan.steps, plan.steps_per_epoch)
    return [warning] if warning else []


def _constraint_warnings(experiment: Experiment) -> list[str]:
    strategy, model = experiment.specification.strategy, experiment.architecture.meta_module
    if strategy.sends_gradients or isinstance(strategy, Single):
        return []
    warning = (
        f"the constraints of the Keras model apply only in the workers' steps, so the weights that {strategy.name} "
        "makes of theirs may break them: if they must hold, use all-reduce"
    )
    return [warning] if isinstance(model, AdaptedModel) and model.has_constraints else []


def _facts(experiment: Experiment) -> Json:
    specification = experiment.specification
    facts: Json = dict(traits_of(specification.strategy).facts(specification.size, specification.total))
    if must_earn_epsilon(specification.strategy):
        facts = {name: fact for name, fact in facts.items() if name not in ("epsilon", "delta", "sampling_rate")}
    if specification.strategy.personal(experiment.layout) is not None:
        facts["tested"] = OWN_MODELS
    if experiment.mesh.holders > 1:
        facts["mesh"] = str(experiment.mesh)
    if experiment.task.acting:
        facts["algorithm"] = experiment.task.acting.algorithm.name
    if experiment.choice:
        facts[AUTO] = str(experiment.choice)
    return facts


def command_for(record: Mapping[str, Any], option: str, value: Path | str) -> str:
    """The command that repeats a run with the code of this record."""
    words = ["manyhands", "train", option, str(value)]
    if own_code(record):
        words.append("--trust")
    return shlex.join(words)


def changed_options(stored: Json, wanted: Json) -> list[str]:
    """The flags, such as ``--batch-size``, in which a stored specification differs from one of today."""
    before, now = (flatten(json.loads(json.dumps(options))) for options in (with_defaults(stored), wanted))
    return [f"--{name.replace('_', '-')}" for name in now | before if before.get(name) != now.get(name)]


def with_earlier_choice(experiment: Experiment, options: Json, record: Json) -> Specification | None:
    """The specification with what auto chose for a stored run, if its ``options`` differ only by today's choice."""
    if not (experiment.choice and AUTO in record.get("facts", {})):
        return None
    today = experiment.specification.to_json()
    changed = changed_options(options, today)
    if not changed or not all(option.startswith("--strategy") for option in changed):
        return None
    earlier = Specification.from_json(today | {"strategy": options["strategy"]}).strategy
    return replace(experiment.specification, strategy=earlier)


def with_chosen_hardware(specification: Specification, record: Json) -> Specification:
    """The specification with the precision and kernels that a stored run has chosen, and its device if that is here.

    With them, the run goes on with the same bits.
    """
    chosen: dict[str, Any] = {part: record[part]["chosen"] for part in ("device", "precision") if part in record}
    if (kernels := record.get("kernels", {}).get("chosen", "torch")) in ("torch", "channels-last", "compiled"):
        chosen["kernels"] = kernels  # the others follow from the specification, unless this machine lacks them
    if specification.device != "auto":
        chosen.pop("device", None)
    specification = replace(specification, **chosen)
    try:
        if specification.device != "auto":
            read_device(specification.device)
    except UserError:
        return replace(specification, device="auto", kernels="auto")
    return specification


def stored_specification(folder: RunFolder, *, trust: bool, task: str = "") -> Specification:
    """The specification of the run in a folder, with the hardware that it has chosen; see `read_specification`."""
    return with_chosen_hardware(read_specification(folder, trust=trust, task=task), folder.read_run())
