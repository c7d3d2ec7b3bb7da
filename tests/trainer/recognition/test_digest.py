"""The digest of your code: each edit changes it and is named, and nothing else does."""

import importlib
import json
import os
import subprocess
import sys

import pytest

import forked
from manyhands.trainer.recognition.digest import digest_of_code

pytestmark = pytest.mark.slow

HEAD = """
import argparse, collections, dataclasses, enum, functools, logging, os, random, sys, threading, types, typing
import numpy as np, torch
from torch import nn
"""


def digest(program):
    names = {"__name__": "a_notebook"}
    exec(compile(HEAD + program.replace("\n        ", "\n"), "<cell>", "exec"), names)
    record = digest_of_code("the root", names["root"]).record
    assert "unknown" not in record
    return record


def both(program):
    """Return the digests of the two programs that ``«before|after»`` describes."""
    first, *rest = program.replace("»", "«").split("«")
    sides = [[text if place % 2 else text.split("|")[side] for place, text in enumerate(rest)] for side in (0, 1)]
    return [digest(first + "".join(texts)) for texts in sides]


EDITS = {
    "root": "def root(round): return «0.01|3.0» if round >= 8 else 1",
    "helper": "def helper(x): return x «+|-» 1\ndef root(x): return [helper(y) for y in x]",
    "CFG['a']['b']": "CFG = {'a': {'b': «1|1.0»}}\ndef root(): return CFG['a']['b']",
    "CFG['lr']": "CFG = {«|'lr': 2»}\ndef root(): return CFG.get('lr', 1)",
    "CFG": "CFG = {'lr': «1|2»}\ndef root(key): return CFG[key]",
    "args.lr": "args = argparse.Namespace(lr=«1|2»)\ndef root(): return args.lr",
    "settings": """
        class Settings:
            double = property(lambda self: 2 * self.lr)
        settings = Settings(); settings.lr = «1|2»
        def root(): return settings.double""",
    "factor": "def make(factor): return lambda x: factor * x\nroot = make(«1|2»)",
    "by_default": "def by_default(x, *, p=«1|2»): return x * p\nroot = by_default",
    "by_keyword": "def by_keyword(x): return x.sum(«dim|keepdim»=1)\nroot = by_keyword",
    "catching": """
        def catching(f, g):
            try:
                f()
                «g()|pass»
            except ValueError:
                pass
            «pass|g()»
        root = catching""",
    "f": "def f(«a, b|b, a»): return «a - b|b - a»\ndef root(): return f(a=1, b=2)",
    "the name of a class or function": "class «Block|Conv»: ...\ndef root(): return 'Conv' in «Block|Conv».__name__",
    "Base.step": "class Base:\n def step(self): return «1|2»\nclass root(Base): ...",
    "Options": "@dataclasses.dataclass\nclass Options:\n lr: float = «1|2»\ndef root(): return Options()",
    "Mode": "class Mode(enum.Enum):\n A = «1|2»\nroot = list(Mode)",
    "cached": "@functools.cache\ndef cached(): return «1|2»\ndef root(): return cached()",
    "decorated": "@torch.no_grad()\ndef decorated(): return «1|2»\nroot = decorated",
    "compiled": "def compiled(): return «1|2»\nroot = torch.compile(compiled)",
    "chosen": "def chosen(): return «1|2»\ndef root(name): return globals()[name]()",
    "weights": "weights = torch.zeros(10**6); weights[777] = «0|1e-30»\ndef root(): return weights",
    "table": "table = np.arange(6).reshape(«2, 3|3, 2»)\ndef root(): return table",
    "teacher": "torch.manual_seed(0); teacher = nn.Linear(2, 2).«train|eval»()\ndef root(x): return teacher(x)",
    "noise": "noise = np.random.default_rng(«0|1»)\ndef root(): return noise.normal()",
    "the root": "root = {'a', «'b'|'c'», (1, 2)}",
    "the environment variable EDITED": "os.environ['EDITED'] = «'1'|'2'»\ndef root(): return os.getenv('EDITED')",
    "local": "local = threading.local(); local.lr = «1|2»\ndef root(): return local",
    "sys.argv": "sys.argv = ['train.py', «'1'|'2'»]\ndef root(): return sys.argv[1]",
}


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_is_named(name, monkeypatch):
    monkeypatch.setenv("EDITED", "")
    monkeypatch.setattr(sys, "argv", [])
    before, after = both(EDITS[name])
    assert before["digest"] != after["digest"]
    assert before["parts"][name] != after["parts"][name]


@pytest.mark.parametrize(
    "program",
    [
        "A, B = 1, 2\ndef root(): return «A - B - A|A - B - B»",
        "def f(): return 1\ndef g(): return 2\nroot = [f, g, «f|g»]",
        "def root(a, b): return lambda: «a - b|b - a»",
        "def root(x): return «min|max»(x)",
        "from torch import «relu|tanh» as f\ndef root(x): return f(x)",
        "class root(nn.Module):\n def forward(self, ids, «mask|attention_mask»=None): ...",
    ],
)
def test_so_is_a_use_of_another_name_noticed(program):
    before, after = both(program)
    assert before["digest"] != after["digest"]


@pytest.mark.parametrize(
    "program",
    [
        "«|# why\n\n»def root(x«|: int»)«| -> int»:\n «|'Explains.'\n »return x + 1",
        "def root(x):\n return (x«|\n   » + 1 if x«|\n   » else 2)",
        "def root(x):\n try: «|\n  »x()\n except OSError: «|\n  »pass",
        "def root(«a, b|z, y»):\n «c|d» = «a|z» + 1\n return lambda: «a - b - c|z - y - d»",
        "«RATE|LR» = 1\ndef «f|g»(): return «RATE|LR»\ndef root(): return «f|g»()",
        "class «A|B»(nn.Module):\n «|'Explains.'\n »def __init__(self): super().__init__()\nroot = «A|B»()",
        "class root:\n @property\n def size(self):\n  «|'Explains.'\n  »return 1",
        "@dataclasses.dataclass(frozen=True)\nclass «A|B»:\n lr: «float|int» = 1\nroot = «A|B»()",
        "class A(typing.NamedTuple):\n lr: «float|int»\nroot = A(1)",
        "CFG = dict(lr=1, seeds=«[0]|[0, 1]»)\ndef root(): return CFG['lr'] + CFG.get('lr') + CFG.get('mu', 0)",
        "class Settings:\n lr, seeds = 1, «1|2»\ndef root(): return Settings.lr",
        "from random import random as draw\n«|draw()»\ndef root(): return draw() + np.random.rand()",
        "lock, log = threading.Lock(), logging.getLogger(«'a'|'b'»)\ndef root(): return lock, log, sys.stderr",
        "@functools.cache\ndef root(x): return x\n«|root(1)»",
    ],
)
def test_a_harmless_edit_is_none(program):
    before, after = both(program)
    assert before["digest"] == after["digest"]


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("statement", ["import lazy_parts.outer", "from lazy_parts import outer"])
def test_a_module_that_a_function_imports_counts_but_is_not_run(statement, is_loaded, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (package := tmp_path / "lazy_parts").mkdir()
    (package / "__init__.py").write_text("")
    (package / "outer.py").write_text("from .inner import SCALE")
    digests = []
    for scale in (1, 1, 2):
        (package / "inner.py").write_text(f"SCALE = {scale}")
        if is_loaded:
            importlib.import_module("lazy_parts.outer")
        digests.append(digest(f"def root():\n {statement}")["digest"])
        assert [bool(sys.modules.pop(f"lazy_parts{end}", None)) for end in ("", ".outer", ".inner")] == [is_loaded] * 3
    assert digests[0] == digests[1] != digests[2]


OBJECTS = {
    "torch": """
        model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.LSTM(2, 2), nn.TransformerEncoderLayer(4, 2))
        from torch.utils.tensorboard import SummaryWriter
        loader = torch.utils.data.DataLoader(range(9), shuffle=True, generator=torch.Generator().manual_seed(0))
        root = model, torch.compile(model), loader, torch.eye(3).to_sparse(), SummaryWriter(), {"a", "b", VALUE}""",
    "transformers": """
        import transformers
        root = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=1, n_embd=12, attn_pdrop=VALUE))""",
    "keras": """
        import keras
        class Scaled(keras.layers.Layer):
            def __init__(self, factor):
                super().__init__()
                self._factor = factor
            def call(self, inputs): return self._factor * inputs
        keras.utils.set_random_seed(0)
        model = keras.Sequential([keras.Input([4]), keras.layers.Dense(2), keras.layers.Dropout(0.1), Scaled(VALUE)])
        model.compile(keras.optimizers.Adam(0.1), keras.losses.MeanSquaredError(), metrics=["mae"])
        root = model""",
    "pydantic": """
        import pydantic
        class Options(pydantic.BaseModel):
            lr: float = pydantic.Field(VALUE, gt=0)
        root = Options""",
    "lightning": """
        import lightning, torchmetrics
        class Lit(lightning.LightningModule):
            def __init__(self, lr):
                super().__init__()
                self.save_hyperparameters()
                self.net, self.score = nn.Linear(2, 2), torchmetrics.Accuracy("binary")
        root = Lit(VALUE)""",
}


DIGESTS = """
import json, sys
from manyhands.trainer.recognition.digest import digest_of_code

digests = {}
for library, program in json.loads(sys.argv[1]).items():
    for VALUE in (0.1, 0.2, 0.1):
        exec(program)
        record = digest_of_code("the root", root).record
        digests.setdefault(library, []).append(record.get("unknown") or record["digest"])
print(json.dumps(digests))
"""


@pytest.mark.needs(*OBJECTS)
def test_objects_of_libraries_have_the_same_digest_in_each_process(tmp_path):
    start = f"{HEAD}torch.manual_seed(0)"
    programs = {name: start + text.replace("\n        ", "\n") for name, text in OBJECTS.items()}

    def digests(python, **variables):
        variables = os.environ | variables | {"KERAS_BACKEND": "torch"}
        command = [*python, "-c", DIGESTS, json.dumps(programs)]
        return json.loads(subprocess.check_output(command, cwd=tmp_path, env=variables))

    found = digests([sys.executable], PYTHONHASHSEED="1")
    assert digests(forked.python()) == found  # its hash seed is random
    for library, (first, edited, again) in found.items():
        assert first == again != edited, library
