"""The package names the type and the device of each tensor that it makes, so a script's defaults cannot change it."""

import ast
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils._device import _device_constructors

from manyhands.utils.pytorch.defaults import default_device, with_default_device
from manyhands.utils.pytorch.tensors import tensor_of
from script_defaults import default_dtype

PACKAGE = Path(__file__).parents[3] / "src" / "manyhands"
"""an installation also has the published studies, which are scripts of their own"""
FACTORIES = {function.__name__ for function in _device_constructors()}
"""the functions of torch that follow the default device"""
OF_INTEGERS = {"arange", "randint", "randperm", "tril_indices", "triu_indices"}
NEVER = re.compile(r"\btorch\.(finfo\(\)|Tensor\(|set_default_(device|tensor_type)\()")
CALLS_FACTORY = re.compile(rf"\btorch\.({'|'.join(FACTORIES)})\(")


def unnamed(code):
    """The lines on which a tensor gets a default. Write ``dtype=None`` if an array or a tensor gives the type."""
    if not CALLS_FACTORY.search(code):
        return []
    lines = []
    for call in ast.walk(ast.parse(code)):
        match call:
            case ast.Call(ast.Attribute(ast.Name("torch"), name)) if name in FACTORIES:
                named = {keyword.arg for keyword in call.keywords}
                has_fractions = any(re.search(r"\d\.\d|(?<!/)/(?!/)", ast.unparse(one)) for one in call.args)
                needed = {"device"} if name in OF_INTEGERS and not has_fractions else {"dtype", "device"}
                if not (needed <= named or "out" in named):
                    lines.append(call.lineno)
    return lines


@pytest.mark.slow
def test_every_tensor_of_the_package_has_its_type_and_device_named():
    places = []
    for file in PACKAGE.rglob("*.py"):
        name, code = file.relative_to(PACKAGE).as_posix(), file.read_text(encoding="utf-8")
        places += [f"{name}:{line}" for line in unnamed(code)]
        places += [f"{name}: {call[0]}" for call in NEVER.finditer(code)]
    assert not places, "\n".join(places)


@pytest.mark.parametrize(
    ("code", "is_wrong"),
    [
        ("torch.zeros(3, dtype=kind)", True),
        ("torch.tensor([a], device=place)", True),
        ("torch.arange(n)", True),
        ("torch.arange(0, 1, 0.5, device=place)", True),
        ("torch.arange(n // 2, device=place)", False),
        ("torch.rand(3, dtype=kind, device=place)", False),
        ("torch.zeros_like(a) + a.new_zeros(3)", False),
    ],
)
def test_a_default_would_be_seen(code, is_wrong):
    assert bool(unnamed(code)) == is_wrong


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.float16], ids=str)
def test_values_become_the_same_tensors_under_all_defaults(dtype):
    values = [
        1000.001,
        [[0.1, 2]],
        3,
        [True],
        np.array([0.1]),
        np.float64(0.1),
        [np.float64(0.1)],
        torch.ones(2, dtype=dtype),
    ]
    expected = list(map(torch.as_tensor, values))
    with default_dtype(dtype), torch.device("meta"):
        tensors = list(map(tensor_of, values))
    torch.testing.assert_close(tensors, expected, atol=0, rtol=0)


def test_another_thread_gets_the_default_device():
    with torch.device("meta"):
        work = with_default_device(default_device)
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(work).result().type == "meta"
        assert thread.submit(default_device).result().type == "cpu"
