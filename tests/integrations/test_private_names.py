"""Each private name of a library still does what the integrations need."""

import re
import signal
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader

from manyhands import UserError
from manyhands.integrations import private_names as private
from manyhands.utils.attributes import overriding

NAMES = {key: value for key, value in vars(private).items() if isinstance(value, private.PrivateName)}


def test_each_has_a_test():
    assert set(re.findall(r"private\.([A-Z_]+)\b", Path(__file__).read_text())) == NAMES.keys()


@pytest.mark.parametrize("name", NAMES.values(), ids=NAMES)
def test_a_missing_one_says_which_versions_were_tested(name, monkeypatch):
    monkeypatch.setitem(sys.modules, name.library, SimpleNamespace(__version__="99.0"))
    with pytest.raises(
        UserError, match=rf"{name.library} 99.0 lacks `{name.name}`.* tested with {name.library} \d.* to \d"
    ):
        name.of(object())


def test_an_older_version_may_lack_a_later_name(monkeypatch):
    monkeypatch.setitem(sys.modules, "lightning", SimpleNamespace(__version__="2.5.0"))
    assert private.BROADCAST_SIGTERM.require(object()) is None


def noting(calls, result=None):
    return lambda *arguments, **_: calls.append(arguments) or result


@pytest.mark.slow
def test_lightning(tmp_path, monkeypatch, request):
    import lightning

    from integrations.entrances import ROWS, Model

    earlier = signal.signal(signal.SIGTERM, signal.SIG_DFL)  # Lightning would also call the one that Ray leaves behind
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, earlier))
    saver = lightning.pytorch.callbacks.ModelCheckpoint(every_n_train_steps=7)
    assert private.STEPS_BETWEEN_SAVES.of(saver) == 7

    trainer = lightning.Trainer(accelerator="cpu", max_steps=2, barebones=True, default_root_dir=tmp_path)
    paths, signals, broadcasts = [], [], []
    connector, loop = private.SIGNAL_CONNECTOR.of(trainer), trainer.fit_loop.epoch_loop
    assert connector.received_sigterm is False

    def in_step(_):
        signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)
        monkeypatch.setattr(torch.distributed, "is_initialized", lambda: not broadcasts)
        monkeypatch.setattr(trainer.strategy, "world_size", 2)

    with (
        overriding(private.CHECKPOINT_CONNECTOR.of(trainer), resume_start=noting(paths)),
        overriding(connector, **{private.NOTE_SIGTERM.name: noting(signals)}),
        overriding(loop, **{private.BROADCAST_SIGTERM.name: noting(broadcasts)}),
    ):
        trainer.fit(Model(in_step), DataLoader(ROWS, 2))
    assert (paths, len(signals), len(broadcasts)) == ([(None,)], 2, 1)


@pytest.mark.slow
def test_transformers(tmp_path, monkeypatch):
    import transformers

    from integrations.entrances import ROWS, Model
    from manyhands.integrations.transformers import Trainer

    moves, pushes, saves = [], [], []
    monkeypatch.setattr(transformers.Trainer, private.MOVE_MODEL.name, noting(moves))
    args = transformers.TrainingArguments(tmp_path, use_cpu=True, max_steps=1, per_device_train_batch_size=3)
    trainer = transformers.Trainer(Model(), args, train_dataset=ROWS)
    assert moves == [(trainer, trainer.model, args.device)]
    assert Path(private.OUTPUT_FOLDER.of(trainer)(None)) == tmp_path
    with overriding(trainer, **{private.MAKE_SAMPLER.name: noting([], [5, 1, 2])}):
        assert next(iter(trainer.get_train_dataloader()))["labels"].tolist() == [ROWS[at]["labels"] for at in (5, 1, 2)]

    with overriding(trainer, **{private.SAVE_CHECKPOINT.name: noting(saves)}):
        trainer.train()
    assert (saves, list(tmp_path.glob("checkpoint-*"))) == ([(trainer.model, None)], [])
    with (
        overriding(trainer, **{private.PUSH_CHECKPOINT.name: pushes.append}),
        overriding(trainer, save_model=(save_model := Mock(wraps=trainer.save_model))),
        overriding(args, push_to_hub=True),
    ):
        private.SAVE_CHECKPOINT.of(trainer)(trainer.model, None)
    assert pushes == [str(tmp_path / "checkpoint-1")]
    save_model.assert_called_once_with(pushes[0], _internal_call=True)

    monkeypatch.delattr(transformers.Trainer, private.SAVE_CHECKPOINT.name)
    with pytest.raises(UserError, match="it was tested with transformers"):
        Trainer(Model(), args)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sft", "dpo"])
def test_trl(name, tmp_path, monkeypatch, capsys):
    pytest.importorskip("trl")
    from integrations.waits import trl_trainer
    from manyhands.integrations.trl_metrics import gathers_only_metrics

    monkeypatch.chdir(tmp_path)
    trainer = trl_trainer(name, None)
    batch = next(iter(trainer.get_train_dataloader()))
    trainer.compute_loss(trainer.model.train(), dict(batch))
    assert private.METRICS.of(trainer)["train"]["num_tokens"] == [private.TOKEN_COUNT.of(trainer)] != [0]
    if name == "dpo":
        with overriding(trainer, **{private.INNER_LOSS.name: noting([], 7)}):
            assert trainer.compute_loss(trainer.model, batch) == 7

    assert gathers_only_metrics(trainer, trainer.compute_loss)
    delattr(trainer, private.TOKEN_COUNT.name)
    assert not gathers_only_metrics(trainer, trainer.compute_loss)
    assert "it was tested with trl" in capsys.readouterr().err
