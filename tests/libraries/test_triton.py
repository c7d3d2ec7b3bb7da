"""The GPUs' kernels without a GPU: their bits in Triton's interpreter, and that they compile for NVIDIA and AMD."""

import os
import subprocess
import sys

import pytest
import torch

from manyhands.plugins.kernels.gpu import exchange
from manyhands.updates import eden_codes, signs

pytestmark = [pytest.mark.slow, pytest.mark.needs("triton")]

IN_THE_INTERPRETER = """
from manyhands.plugins.kernels.gpu import eden, exchange
from manyhands.updates.eden_codes import CodedTensor, decode_in_pytorch, encode_in_pytorch, layout_at

assert exchange.sign_kernels(exchange.CPU)
for bits in (1, 2, 4):
    assert exchange.eden_kernels(exchange.CPU, bits)

vectors = [((300,), 1800, 2**33 + 5), ((), 3, 0)]
matrices = [((2, 3, 5), 690, 77), ((0, 3), 0, 0), ((9, 1), 1095, 2**28), ((1, 1), 5, 1), ((4, 128), 1150, 900)]
for tensors in (vectors, matrices + vectors):
    layout = layout_at(tuple(CodedTensor(*tensor) for tensor in tensors), 2)
    expected = exchange._try_eden(layout, exchange.CPU, encode_in_pytorch, decode_in_pytorch)
    assert exchange._try_eden(layout, exchange.CPU, eden.encode, eden.decode).equal(expected)
"""


def test_they_have_the_bits_of_pytorch():
    subprocess.run([sys.executable, "-c", IN_THE_INTERPRETER], env=os.environ | {"TRITON_INTERPRET": "1"}, check=True)


@pytest.mark.parametrize("gpu", [("cuda", 75, 32), ("cuda", 89, 32), ("hip", "gfx1100", 32)], ids=str)
def test_each_launch_compiles(gpu, monkeypatch, tmp_path):
    import triton
    from triton.backends.compiler import GPUTarget
    from triton.runtime.jit import mangle_type

    from manyhands.plugins.kernels.gpu import eden
    from manyhands.plugins.kernels.gpu import signs as sign_kernels

    binaries = set()

    def compile_only(kernel, *arguments, grid, warmup, **named):
        given = dict(zip(kernel.arg_names, arguments, strict=False)) | named
        constants = {parameter.name: given[parameter.name] for parameter in kernel.params if parameter.is_constexpr}
        types = {name: "constexpr" if name in constants else mangle_type(given[name]) for name in kernel.arg_names}
        options = {name: value for name, value in named.items() if name not in types}
        made = triton.compile(triton.compiler.ASTSource(kernel, types, constants), GPUTarget(*gpu), options)
        assert "fma.rn" not in made.asm.get("ptx", "")
        binaries.add(made.kernel)

    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(triton.JITFunction, "run", compile_only)
    exchange._try_signs(exchange.CPU, sign_kernels.exchange_progress)
    for bits in (1, 2, 4):
        exchange._try_eden(eden_codes.layout_of(exchange.TRIAL_SHAPES, bits), exchange.CPU, eden.encode, eden.decode)
    assert len(binaries) == 10


@pytest.mark.fails_a_trial
@pytest.mark.parametrize(("kernel", "reason"), [(lambda *_: None, "other bits"), (lambda *_: 1 / 0, "by zero")])
def test_pytorch_takes_over_from_a_wrong_kernel_with_one_line(kernel, reason, monkeypatch, capsys):
    monkeypatch.setattr("manyhands.plugins.kernels.gpu.signs.exchange_progress", kernel)
    monkeypatch.setattr(signs, "code_kernels", lambda like: exchange)
    exchange.sign_kernels.cache_clear()
    own, code = torch.randn(300), torch.zeros(signs.code_bytes(300), dtype=torch.uint8)
    for _ in range(2):
        signs.exchange_progress([own], torch.zeros(300), None, signs.LeavingCode(code, [], 1.0))
    assert code.equal(signs.encode(own))
    (line,) = capsys.readouterr().err.splitlines()
    assert reason in line
