"""A script under plain Python, as a single worker."""

import copy
import io
import pickle
import sys
from dataclasses import dataclass
from fractions import Fraction
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import save_model
from torch import nn
from torch.testing import assert_close

from manyhands import RunView, Strategy, distribute
from manyhands.cli.main import main
from manyhands.report.live.index import Index
from manyhands.report.live.views import Views
from manyhands.scripts.distribute import job as job_module
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.start.suitability import obstacle
from manyhands.strategies import STRATEGIES
from manyhands.utils.errors import OptionName, RunError, UserError

from .loops import STEPS, Lookahead, OwnSteps, batch, loop, normed, sgd, start, step

pytestmark = pytest.mark.usefixtures("nothing_stays")
BY_STEPS = {"epochs": None, "steps_per_epoch": None}


def train(run, optimizer, steps=STEPS):
    for number in range(steps):
        step(run, optimizer, *batch(number))


def loss_of(model):
    x, y = batch(0)
    return F.cross_entropy(model(x), y)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["single", "all-reduce", "local-sgd:period=3", "gossip", "peer-gradients"])
@pytest.mark.parametrize(
    "options", [{}, {"overflow": True}, {"overflow": True, "fused": True}, {"dtype": torch.bfloat16}], ids=str
)
def test_one_worker_equals_the_script_alone(strategy, options):
    assert_close(loop(strategy, **options)[0], loop("plain", **options)[0], atol=1e-7, rtol=0)


@pytest.mark.slow
def test_compression_remembers_errors_without_the_scale():
    results = []
    for scaler in (torch.amp.GradScaler("cpu", growth_interval=2), torch.amp.GradScaler("cpu", enabled=False)):
        run, optimizer = start("all-reduce:compression=top-k:0.1", normed()[:1], scaler=scaler)
        for factor in (1, 1, 1, *[1e38] * scaler.is_enabled(), 1, 1):
            optimizer.zero_grad()
            run.backward(scaler.scale(loss_of(run.model) * factor))
            scaler.step(optimizer)
            scaler.update()
        results.append(run.model.state_dict())
    assert_close(*results, atol=0, rtol=0)
    with pytest.raises(RunError, match="give it to distribute as `scaler`"):
        loop("demo", overflow=True, tell=False)


def test_the_model_stays_an_ordinary_one(tmp_path):
    model = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    run, optimizer = start("diloco", model)
    assert model.weight.is_contiguous(memory_format=torch.channels_last)
    assert copy.deepcopy(run.model).module.weight.equal(model.weight)
    with run.averaged():
        save_model(model, tmp_path / "best.safetensors")
    run.finish()
    model(torch.ones(1, 3, 2, 2)).sum().backward()
    optimizer.step()
    save_model(model, tmp_path / "model.safetensors")


def test_weights_that_are_loaded_before_the_first_step_are_the_start():
    wanted = nn.Linear(6, 3)
    runs = [start("diloco", model) for model in (copy.deepcopy(wanted), nn.Linear(6, 3))]
    for run, optimizer in runs:
        run.model.module.load_state_dict(wanted.state_dict())
        train(run, optimizer)
    assert_close(*(run.model.state_dict() for run, _ in runs))


def test_a_strategy_that_exchanges_only_weights_needs_no_other_call():
    (run, optimizer), (other, theirs) = start("diloco:period=2"), start("diloco:period=2")
    for _ in range(5):
        step(other, theirs, *batch(0))
        optimizer.zero_grad()
        loss_of(run.model.module).backward()
        optimizer.step()
    assert_close(run.model.state_dict(), other.model.state_dict())


def test_parameters_that_share_memory_stay_tied():
    models = []
    for plain in (False, True):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 6))
        model[2].weight = nn.Parameter(model[0].weight.t())
        run, optimizer = (None, sgd(model)) if plain else start("local-sgd", model)
        for _ in range(STEPS):
            optimizer.zero_grad()
            loss_of(model).backward()
            optimizer.step()
        if run:
            run.finish()
        assert model[0].weight.data_ptr() == model[2].weight.data_ptr()
        models.append(model.state_dict())
    assert_close(*models, atol=0, rtol=0)


def test_a_parameter_may_get_another_layout_in_memory():
    models = [normed(), normed()]
    for model in models:
        run, optimizer = start("diloco", model)
        if model is models[1]:
            model[0].weight.data = model[0].weight.data.t().contiguous().t()
        for _ in range(STEPS):
            optimizer.zero_grad()
            loss_of(run.model).backward()
            optimizer.step()
        run.finish()
    assert_close(*(model.state_dict() for model in models))


def test_the_tensors_stay_where_they_are():
    model = normed()
    addresses = [tensor.data_ptr() for tensor in model.state_dict().values()]
    start("diloco", model)
    assert [tensor.data_ptr() for tensor in model.state_dict().values()] == addresses


@pytest.mark.parametrize("strategy", ["all-reduce", "diloco"])
def test_an_overflow_in_the_first_of_two_passes_is_one_step(strategy):
    model, scaler = normed(), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)  # the scaler calls it even then
    run = distribute(model, optimizer, strategy, epochs=2, steps_per_epoch=2, scaler=scaler)
    for factors in ((1e38, 1), (1, 1)):
        optimizer.zero_grad()
        for factor in factors:
            run.backward(scaler.scale(loss_of(run.model) * factor))
        scaler.step(optimizer)
        scaler.update()
    assert run.state_dict()["workers"][0]["numbers"]["completed"] == 1


def with_frozen_layer():
    model = normed()
    model[0].requires_grad_(False)
    return model


def test_frozen_weights_that_the_script_changes_are_in_the_state():
    run, optimizer = start("diloco", model := with_frozen_layer())
    train(run, optimizer)
    model[0].weight.data.mul_(0.9)  # as for a teacher that is a moving average
    start("diloco", resumed := with_frozen_layer())[0].load_state_dict(run.state_dict())
    assert_close(resumed.state_dict(), model.state_dict(), atol=0, rtol=0)


# ---- mistakes


def test_other_frozen_weights_must_be_loaded_by_the_script():
    state, other = start(model=with_frozen_layer())[0].state_dict(), with_frozen_layer()
    other[0].reset_parameters()
    with pytest.raises(UserError, match=r"frozen parameter '0\.weight'"):
        start(model=other)[0].load_state_dict(state)


@pytest.mark.parametrize("kind", ["told", "untold", "number"])
def test_a_scaler_that_distribute_lacks_gets_a_warning(kind, capsys):
    scaler = torch.amp.GradScaler("cpu", enabled=kind != "number")
    run, optimizer = start("diloco", scaler=scaler if kind == "told" else None)
    for _ in range(2):
        run.backward(scaler.scale(loss_of(run.model) * 1024.0))
        scaler.step(optimizer)
        scaler.update()
    assert capsys.readouterr().err.count("`scaler`") == (kind == "untold")


def test_parameters_of_a_second_optimizer_get_a_warning(capsys):
    model = normed()
    distribute(model, sgd(model[:2]), "diloco", epochs=1, steps_per_epoch=1)
    assert "the optimizer lacks the trainable parameter '3.weight'" in capsys.readouterr().err


def test_steps_of_another_optimizer_get_a_warning(capsys):
    run, _ = start("diloco")
    train(run, sgd(run.model))
    with run.averaged():
        assert "has taken no step" in capsys.readouterr().err


def test_a_wrapper_of_an_optimizer_is_refused():
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, inner):
            self.param_groups = inner.param_groups

    with pytest.raises(UserError, match="the optimizer that it wraps"):
        distribute(model := normed(), Wrapper(sgd(model)), epochs=1, steps_per_epoch=1)


def test_an_error_in_a_finally_block_does_not_hide_the_first(capsys):
    error = UserError("rank 1 waits in run.finish()")
    error.__context__ = KeyError("label")
    job_module.print_error(error, sys.__excepthook__)
    assert capsys.readouterr().err == "KeyError: 'label'\nmanyhands: error: rank 1 waits in run.finish()\n"


@pytest.mark.fast_cases("ad-psgd", "alone")
@pytest.mark.parametrize("name", [name for name, kind in STRATEGIES.items() if obstacle(kind())])
def test_other_strategies_are_refused_with_one_that_works(name):
    with pytest.raises(UserError, match=f"^{name} cannot run in your own loop, because") as refusal:
        start(name)
    train(*start(str(refusal.value).partition(": use ")[2].partition(",")[0], **BY_STEPS), steps=1)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"strategy": "diloko"}, "diloco"),
        ({"strategy": "diloco:period=0"}, "period"),
        ({"strategy": Lookahead}, "a Strategy object"),
        ({"epochs": 0}, "`epochs` must be"),
        ({"steps_per_epoch": 2.5}, "`steps_per_epoch` must be"),
        ({"steps": 5}, "either `steps`, or both"),
        ({"epochs": None}, "either `steps`, or both"),
        (BY_STEPS | {"steps": 0}, "`steps` must be"),
        (BY_STEPS | {"strategy": "diloco"}, "period in steps, as in 'diloco:period=50'"),
        (BY_STEPS | {"strategy": "post-local-sgd:period=2"}, "give distribute `steps`"),
        (BY_STEPS | {"strategy": Lookahead()}, "give distribute `steps`"),
        ({"out": 3}, "`out` must be"),
        ({"scaler": True}, "`scaler` must be"),
        ({"ranks_per_worker": "node"}, "`ranks_per_worker` must be"),
        ({"ranks_per_worker": 2}, "ranks_per_worker='host'"),
        ({"weight": 0}, "`weight` must be"),
        ({"timeout": 0}, "`timeout` must be"),
        ({"model": nn.LazyLinear(3)}, "no values yet"),
        ({"model": nn.Linear(2, 3).requires_grad_(False)}, "nothing to train"),
    ],
)
def test_wrong_arguments(options, words):
    with pytest.raises(UserError, match=words) as refusal:
        start(**options)
    assert "--" not in str(refusal.value)


def test_an_error_has_its_option_as_a_field_and_other_words_stay(capsys):
    with pytest.raises(UserError, match="'diloco:period=0': `period` of diloco must be") as refusal:
        start("diloco:period=0")
    assert refusal.value.option == "--strategy.period"
    error = pickle.loads(pickle.dumps(UserError("runs/--out is not empty: choose another ", OptionName("--out"))))
    assert (str(error), error.option) == ("runs/--out is not empty: choose another --out", "--out")
    job_module.print_error(error, sys.__excepthook__)
    assert capsys.readouterr().err == "manyhands: error: runs/--out is not empty: choose another `out`\n"


def test_parameters_that_would_not_be_exchanged_are_refused():
    model = normed()
    with pytest.raises(UserError, match="parameters that the model lacks"):
        distribute(model[0], sgd(model), epochs=1, steps_per_epoch=1)
    model[0].requires_grad_(False)
    run, optimizer = start(model=model)
    with pytest.raises(UserError, match="another run trains"):
        start(model=model)
    model.requires_grad_(True)
    with pytest.raises(UserError, match="was frozen"):
        train(run, optimizer)


@pytest.mark.parametrize("strategy", ["all-reduce", "demo", "post-local-sgd"])
@pytest.mark.parametrize("passes", ["bare", "run bare", "no_sync"])
def test_a_step_with_gradients_that_were_not_exchanged(strategy, passes):
    run, optimizer = start(strategy)
    for kind in passes.split():
        run.model.require_backward_grad_sync = kind != "no_sync"
        (run.backward if kind == "run" else torch.Tensor.backward)(
            loss_of(run.model if kind == "no_sync" else run.model.module)
        )
    with pytest.raises(UserError, match=r"compute the last loss of a step with run.model\(…\), outside of"):
        optimizer.step()
    run.model.require_backward_grad_sync = True
    train(run, optimizer, 1)


def test_a_step_needs_no_exchange_only_if_it_has_no_gradient():
    run, optimizer = start("all-reduce")
    optimizer.step()
    run.model.module[0].weight.grad = torch.ones(8, 6)
    with pytest.raises(UserError, match="must exchange the gradients"):
        optimizer.step()


@dataclass(frozen=True, kw_only=True)
class Twice(Strategy):
    async def worker(self, node):
        async for one in node.batches():
            node.step(await node.gradient(one) + await node.gradient(one))


def in_averaged(run, optimizer):
    with run.averaged():
        train(run, optimizer)


@pytest.mark.parametrize(
    ("strategy", "mistake", "words"),
    [
        ("diloco", in_averaged, "would be lost"),
        (OwnSteps(), lambda run, optimizer: (train(run, optimizer, 1), run.state_dict()), "save after an epoch"),
        ("diloco", lambda run, _: run.load_state_dict({}), "takes what"),
        ("diloco", lambda run, _: run.load_state_dict(start()[0].state_dict()), "checkpoint has strategy=all-reduce"),
        ("diloco", lambda run, _: run.log(test_accuracy=95), "from 0 to 1"),
        ("diloco", lambda run, _: run.log(norm=torch.ones(2)), "one number"),
        (Lookahead(), lambda run, _: run.backward(loss_of(run.model.module)), "call run.model"),
        ("diloco", lambda run, _: run.save(3), "the path of a folder"),
        ("diloco", lambda run, _: run.save("unused", [run.model]), "takes a dict"),
        ("diloco", lambda run, _: run.load("unused", {"ema": run.model.state_dict()}), "the object that has this"),
        ("demo", lambda run, _: [run.backward(loss_of(run.model)) for _ in range(2)], "but the last into `with run"),
        (Twice(), train, "two gradients of one batch"),
    ],
)
def test_mistakes_in_the_loop(strategy, mistake, words):
    with pytest.raises(UserError, match=words):
        mistake(*start(strategy))


def test_weights_must_not_be_loaded_after_the_state():
    (first, theirs), (run, optimizer) = start("diloco"), start("diloco")
    train(first, theirs)
    run.load_state_dict(first.state_dict())
    run.model.module.load_state_dict(normed().state_dict())
    with pytest.raises(UserError, match="do that after you have loaded the model"):
        train(run, optimizer)


@pytest.mark.slow
def test_the_last_checkpoint_leaves_nothing_to_do():
    whole, checkpoints = loop("diloco:period=5")
    assert_close(loop("diloco:period=5", resume=torch.load(io.BytesIO(checkpoints[-1])))[0], whole, atol=0, rtol=0)


def test_a_loss_with_parameters_becomes_a_part_of_the_model():
    model, criterion = normed()[:1], nn.PReLU()
    optimizer = torch.optim.SGD([*model.parameters(), *criterion.parameters()], 0.1)
    model, before = model[0], criterion.weight.item()
    with pytest.raises(UserError, match=r"model\.criterion = criterion"):
        distribute(model, optimizer)
    model.criterion = criterion
    criterion(distribute(model, optimizer).model(batch(0)[0])).sum().backward()
    optimizer.step()
    assert criterion.weight.item() != before


def test_weights_that_are_loaded_into_the_mean_get_a_warning(capsys):
    run, _ = start("diloco")
    for loads in (False, True):
        with run.averaged():
            if loads:
                run.model.module[0].reset_parameters()
        assert ("load them after this block" in capsys.readouterr().err) == loads


def test_a_backward_pass_that_fails_does_not_spoil_the_next():
    (run, optimizer), model = start("peer-gradients", **BY_STEPS), normed()
    with run.model.module[0].weight.register_hook(lambda _: 1 / 0), pytest.raises(ZeroDivisionError):
        loss_of(run.model).backward()
    for net, stepper in ((run.model, optimizer), (model, sgd(model))):
        stepper.zero_grad()
        loss_of(net).backward()
        stepper.step()
    assert_close(list(run.model.parameters()), list(model.parameters()))


# ---- run.save and run.load


def saved_thrice(folder):
    run, optimizer = start("diloco:period=2", nn.Linear(6, 3))
    for number in range(3):
        train(run, optimizer, 1)
        run.save(folder, {"number": number})
    return sorted(folder.iterdir())


def test_a_folder_keeps_two_checkpoints_and_the_older_replaces_a_damaged_one(tmp_path, capsys):
    older, newer = saved_thrice(tmp_path)
    ScriptJob.current.trainings[0].finish()
    (run, _), state = start("diloco:period=2", nn.Linear(6, 3)), {"number": None}
    assert run.load(tmp_path / "none", state) == 0
    assert (run.load(tmp_path, state), state) == (3, {"number": 2})
    with pytest.raises(UserError, match="the same dict"):
        run.load(tmp_path)
    newer.write_bytes(newer.read_bytes()[:100])
    assert (run.load(tmp_path, state), state) == (2, {"number": 1})
    assert "continues from the checkpoint before it" in capsys.readouterr().err
    older.write_bytes(b"")
    with pytest.raises(UserError, match=r"cannot read .*: restore it"):
        run.load(tmp_path, state)


def test_folders_that_cannot_be_used(tmp_path):
    (run, _), (other, _) = start(), start()
    (file := tmp_path / "000001-rank-0-of-2.pt").touch()
    with pytest.raises(UserError, match="cannot read"):
        run.load(tmp_path)
    with pytest.raises(UserError, match="choose a writeable folder"):
        run.save(file)
    with pytest.raises(UserError, match="give each run its own folder"):
        other.save(tmp_path)


@pytest.mark.parametrize("value", [Fraction(1, 3), lambda: 0], ids=["class", "function"])
def test_a_state_that_could_not_be_loaded_is_not_saved(value, tmp_path):
    odd = SimpleNamespace(state_dict=lambda: {"value": value}, load_state_dict=print)
    with pytest.raises(UserError, match="return tensors and plain values"):
        start()[0].save(tmp_path, {"odd": odd})
    assert not list(tmp_path.iterdir())


# ---- the folder


@pytest.mark.slow
@pytest.mark.parametrize("steps", [STEPS, None])
def test_report_compares_runs_that_count_steps(steps, tmp_path):
    for name, strategy in {"single": "single", "diloco": "diloco:period=2"}.items():
        run, optimizer = start(strategy, steps=steps, out=tmp_path / name, **BY_STEPS)
        for accuracy in (0.5, 0.75):
            train(run, optimizer, 2)
            with run.averaged():
                run.log(test_accuracy=accuracy)
        run.finish()
        assert (view := RunView.read(tmp_path / name)).problems == tuple(view.warnings) == ()
    assert main(["report", str(tmp_path)]) == 0
    assert "75.0" in (tmp_path / "report.html").read_text("utf-8")


def test_each_step_has_one_row(tmp_path):
    run, optimizer = start(out=tmp_path, batch_size=8)
    run.log(test_loss=2.0)
    for number in range(6):
        step(run, optimizer, *batch(number))
        run.log(rate=number)
    with run.averaged():
        run.log(validation_loss=torch.nan)
    run.finish()
    run.log(test_loss=torch.tensor(0.5))
    view = RunView.read(tmp_path)
    assert [(row["epoch"], row["samples"], row["test_loss"]) for row in view.history] == [(0, 0, 2), (1.5, 48, 0.5)]
    assert (view.history[1]["logged"], view.headline.name, view.problems) == ({"rate": 2.5}, "loss", ())
    assert "after 6 of its 12 steps" in view.warnings[0]


def test_a_run_without_a_length_continues_its_history(tmp_path):
    for _ in range(2):
        run, optimizer = start(out=tmp_path / "run", **BY_STEPS)
        step(run, optimizer, *batch(run.load(tmp_path / "checkpoints")))
        run.log(test_loss=1.0)
        run.save(tmp_path / "checkpoints")
        run.finish()
    view = RunView.read(tmp_path / "run")
    assert ([row["step"] for row in view.history], view.problems) == ([1, 2], ())
    assert main(["report", str(tmp_path / "run")]) == 0


def test_a_checkpoint_within_the_first_step_is_no_mistake(tmp_path, capsys):
    run, optimizer = start(**BY_STEPS)
    with run.no_sync():
        run.model(batch(0)[0]).sum().backward()
    run.save(tmp_path)
    step(run, optimizer, *batch(1))
    run.finish()
    assert capsys.readouterr().err == ""


@pytest.mark.slow
def test_a_new_run_keeps_the_earlier_one(tmp_path):
    for strategy in ("single", "diloco"):
        loop(strategy, out=tmp_path / "run")
    runs = [RunView.read(tmp_path / name) for name in ("run-earlier", "run")]
    assert [(run.strategy, len(run.history)) for run in runs] == [("single", 3), ("diloco", 3)]


@pytest.mark.slow
def test_report_and_live_page_compare_such_runs(tmp_path):
    for strategy in ("single", "diloco"):
        loop(strategy, out=tmp_path / strategy)
    run, optimizer = start(out=tmp_path / "unevaluated")
    train(run, optimizer)
    run.finish()
    assert main(["report", str(tmp_path)]) == 0
    page = (tmp_path / "report.html").read_text("utf-8")
    assert "75.0" in page
    assert not [unknown for unknown in ("fp32", "iid data", "skewed data") if unknown in page]
    index = Index(tmp_path)
    index.refresh()
    views = Views(index)
    assert "75.0" in str(views.compare(["single", "diloco"], ""))
    for name in ("diloco", "unevaluated"):
        assert not views.run(name, "")["problems"]
        assert views.whole(name)["figures"]


@pytest.mark.parametrize(
    "command",
    [
        "evaluate",
        "retime --bandwidth 1Gbit/s",
        "train --resume",
        "train --from",
        "train --replay",
        "train --out",
        "train --pretrained",
    ],
)
def test_commands_that_need_a_task_say_so(command, tmp_path, capsys):
    start(out=tmp_path)[0].finish()
    assert main([*command.split(), str(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "has no task and no model" in line
