"""A script in each library that resumes if it can, as the manual shows it.

It takes eight steps, saves after every second one, and keeps as few checkpoints as it can. That of step 2 is the best.
"""

import errno
import os
import signal
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import accelerate
import lightning
import peft
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader
from transformers.trainer_utils import get_last_checkpoint

from hosts import own_rank
from manyhands.integrations.accelerate import Accelerator
from manyhands.integrations.lightning import Strategy
from manyhands.integrations.transformers import Trainer
from manyhands.scripts.distribute.checkpoints.library_files import LibraryCheckpoint
from manyhands.scripts.distribute.job import ScriptJob
from manyhands.scripts.distribute.worker import Worker
from waiting import until

STEPS, BEST = 8, 2
OURS = {"strategy": "diloco:period=3", "grace": 600}


class Stop(Exception):
    pass


class Regression(transformers.PreTrainedModel):
    config_class = transformers.PretrainedConfig

    def __init__(self):
        super().__init__(transformers.PretrainedConfig())
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 1)
        self.post_init()

    def forward(self, x, labels):
        outputs = self.layer(x + own_rank())[:, 0]
        return {"loss": (outputs - labels).square().mean(), "logits": outputs}


@dataclass
class Script:
    library: str
    lr: float = 0.01
    resumes: bool = True
    event: str = ""
    """the name of a method, which is called before step 5"""
    save_last: bool | str = True

    def run(self):
        """The steps that it has taken, and the weights of the best checkpoint and of the end."""
        self.model, self.steps, self.means = Regression(), [], {}
        self.rows = [{"x": torch.arange(4.0) / 4, "labels": torch.tensor(1.0)}] * 2 * int(os.environ["WORLD_SIZE"])
        try:
            getattr(self, f"with_{self.library}")()
        except Stop:
            return {"best": self.means.get(BEST)}
        return {"steps": self.steps, "best": self.means.get(BEST), "last": self.means.get(STEPS), "end": self.weights}

    @property
    def weights(self):
        return parameters_to_vector(self.model.parameters()).tolist()

    def optimizer(self):
        return torch.optim.SGD(self.model.parameters(), self.lr, momentum=0.5)

    def before(self, step):
        self.steps.append(step)
        if step == 5 and self.event:
            getattr(self, self.event)()

    def score(self, step):
        self.means[step] = self.weights
        return float(abs(step - BEST))

    # ---- events

    def stop(self):
        raise Stop

    def sigterm(self):
        """At the second rank. Both hear of it within this step."""
        if own_rank() == 1:
            signal.raise_signal(signal.SIGTERM)
        until(lambda: ScriptJob.current.grace._proposal)
        patch.object(Worker, "_average", side_effect=AssertionError("weights cross the network")).start()

    def _in_library_save(self, happen):
        usual = torch.save

        def save(content, *arguments, **named):
            if isinstance(content, dict) and content.keys() & {"param_groups", "optimizer_states"} and own_rank() == 1:
                happen()
            usual(content, *arguments, **named)

        torch.save = save

    def full_disk(self):
        def fail():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        self._in_library_save(fail)

    def kill(self):
        self._in_library_save(lambda: signal.raise_signal(signal.SIGKILL))

    def late_kill(self):
        """The first host completes the checkpoint, and the second does not."""
        if own_rank() == 1:
            LibraryCheckpoint.commit = lambda _: signal.raise_signal(signal.SIGKILL)

    # ---- libraries

    def with_trainer(self):
        class Before(transformers.TrainerCallback):
            def on_step_begin(_, args, state, control, **objects):
                self.before(state.global_step + 1)

        args = transformers.TrainingArguments(
            "out",
            use_cpu=True,
            disable_tqdm=True,
            max_steps=STEPS,
            per_device_train_batch_size=1,
            eval_strategy="steps",
            eval_steps=2,
            save_steps=2,
            save_total_limit=1,
            load_best_model_at_end=True,
            metric_for_best_model="score",
            greater_is_better=False,
            enable_jit_checkpoint=True,
        )
        trainer = Trainer(
            self.model,
            args,
            train_dataset=self.rows,
            eval_dataset=self.rows,
            optimizers=(self.optimizer(), None),
            compute_metrics=lambda _: {"score": self.score(trainer.state.global_step)},
            callbacks=[Before],
            **OURS,
        )
        trainer.train(self.resumes and get_last_checkpoint("out"))

    def with_ended_trainer(self):
        """LoRA. It ends within an epoch, and then resumes."""
        self.model = peft.get_peft_model(self.model, peft.LoraConfig(r=1, target_modules=["layer"]))
        args = transformers.TrainingArguments("out", use_cpu=True, max_steps=3, per_device_train_batch_size=1)
        for resumes in (False, True):
            trainer = Trainer(self.model, args, train_dataset=self.rows, **OURS)
            self.steps.append(trainer.train(resumes).global_step)

    def with_lightning(self):
        script = self

        class Module(lightning.LightningModule):
            def training_step(self, batch, _):
                script.before(self.global_step + 1)
                return self.model(**batch)["loss"]

            def validation_step(self, batch, _):
                self.log("score", script.score(self.global_step) + own_rank())

            def test_step(self, batch):
                pass

            def configure_optimizers(self):
                return script.optimizer()

        module, loader, devices = Module(), DataLoader(self.rows), int(os.environ["LOCAL_WORLD_SIZE"])
        module.model = self.model
        callbacks = [ModelCheckpoint("out", "best-{score}", "score"), ModelCheckpoint("out", save_last=self.save_last)]
        if self.event == "sigterm":
            callbacks.append(OnExceptionCheckpoint("out"))
        trainer = lightning.Trainer(
            strategy=Strategy(**OURS),
            accelerator="cpu",
            num_nodes=2,
            devices=devices,
            max_epochs=STEPS // 2,
            callbacks=callbacks,
            logger=False,
            num_sanity_val_steps=0,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(module, loader, loader, ckpt_path="last" if self.resumes else None)
        trainer.test(module, loader, ckpt_path="best", verbose=False)

    def with_accelerate(self):
        project = accelerate.utils.ProjectConfiguration("out", automatic_checkpoint_naming=True, total_limit=1)
        accelerator = Accelerator(cpu=True, project_config=project, steps=STEPS, **OURS)
        model, optimizer = accelerator.prepare(self.model, self.optimizer())
        if self.resumes and (checkpoint := accelerator.last_checkpoint()):
            accelerator.load_state(checkpoint)
        for step in range(accelerator.completed_steps + 1, STEPS + 1):
            with accelerator.accumulate(model):
                self.before(step)
                accelerator.backward(model(**torch.utils.data.default_collate(self.rows))["loss"])
                optimizer.step()
                optimizer.zero_grad()
            if step % 2 == 0:
                accelerator.save_state()
        accelerator.run.finish()

    def with_one_folder(self):
        """Accelerate, with a script that replaces its checkpoint, and adds a file at rank 0."""
        accelerator = Accelerator(cpu=True, steps=STEPS, **OURS)
        model, optimizer = accelerator.prepare(self.model, self.optimizer())
        note = Path("out/latest/step.txt")
        if checkpoint := accelerator.last_checkpoint("out"):
            accelerator.load_state(checkpoint)
        for step in range(int(note.read_text()) + 1 if checkpoint else 1, STEPS + 1):
            self.before(step)
            accelerator.backward(model(**torch.utils.data.default_collate(self.rows))["loss"])
            optimizer.step()
            optimizer.zero_grad()
            if step % 2 == 0:
                accelerator.save_state(note.parent)
                if accelerator.is_main_process:
                    note.write_text(str(step))
        accelerator.run.finish()
