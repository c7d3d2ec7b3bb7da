"""The GPUs' kernels without a GPU: Triton compiles them as for a user, and `ptx_machine` runs the result."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch

from emulated_triton import emulated_triton
from manyhands.kernels.gpu import child, exchange, trials
from manyhands.kernels.gpu.trials import CODES, CPU, IN_PYTORCH, SIGNS, import_kernels
from manyhands.updates.codes.eden import Eden
from manyhands.updates.codes.eden_codes import layout_at, layout_of
from manyhands.updates.codes.eden_layout import CodedTensor

pytestmark = [pytest.mark.slow, pytest.mark.needs("triton")]
T4, RTX_50 = 75, 120
EDEN = trials.Code("eden", 2)


@pytest.fixture(scope="module", autouse=True)
def own_cache(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TRITON_CACHE_DIR", str(tmp_path_factory.mktemp("triton")))
        yield


@pytest.mark.parametrize(("gpu", "code"), [*((T4, code) for code in CODES), (RTX_50, EDEN), (RTX_50, SIGNS)], ids=str)
def test_the_compiled_kernels_have_the_bits_of_pytorch(gpu, code):
    with emulated_triton("cuda", gpu, runs=True) as binaries:
        trials.compare_with_cpu(import_kernels(code), CPU, code, "Triton")
    assert len(binaries) == (2 if code == SIGNS else 5)


def test_other_layouts_need_no_other_binaries_than_the_trial():
    vectors = [((300,), 1800, 2**33 + 5), ((), 3, 0)]
    matrices = [((2, 3, 5), 690, 77), ((0, 3), 0, 0), ((9, 1), 1095, 2**28), ((1, 1), 5, 1), ((4, 128), 1150, 900)]
    with emulated_triton("cuda", T4, runs=True) as binaries:
        trials.compare_with_cpu(import_kernels(EDEN), CPU, EDEN, "Triton")
        for tensors in (vectors, matrices + vectors):
            layout = layout_at(tuple(CodedTensor(*tensor) for tensor in tensors), 2)
            assert trials.try_eden(layout, import_kernels(EDEN), CPU).equal(trials.try_eden(layout, IN_PYTORCH, CPU))
    assert len(binaries) == 5


def test_a_matrix_of_several_tiles_has_the_bits_of_pytorch():
    layout = layout_of(((3, 5), (7,), (258, 259)), 2)
    numbers = torch.randn(layout.size, generator=torch.Generator().manual_seed(0)) ** 7
    message, expected = torch.zeros(2, layout.message_bytes, dtype=torch.uint8)
    IN_PYTORCH.encode(numbers, layout, 1, expected)
    with emulated_triton("cuda", T4, runs=True):
        import_kernels(EDEN).encode(numbers, layout, 1, message)
    assert message.equal(expected)


def test_slices_of_three_workers_have_the_bits_of_pytorch(monkeypatch):
    """Their messages begin at any byte, and their tensors are parts of matrices."""
    coder = Eden(2, reduce="slices").coder(((24, 40), (7,), (300, 8)), workers=3)
    vectors = torch.randn(3, 24 * 40 + 7 + 300 * 8, generator=torch.Generator().manual_seed(0))

    def mean():
        messages = [replace(coder, worker=worker).encode(vector, 0) for worker, vector in enumerate(vectors)]
        return coder.mean_of(messages)

    expected, kernels = mean(), import_kernels(EDEN)
    monkeypatch.setattr("manyhands.updates.codes.eden_codes.code_kernels", lambda like: exchange)
    monkeypatch.setattr(exchange, "_coder_for", lambda *_: nullcontext(kernels))
    with emulated_triton("cuda", T4, runs=True) as binaries:
        assert mean().equal(expected)
    assert len(binaries) == 5


@pytest.mark.parametrize("gpu", [("cuda", 89), ("hip", "gfx1100")], ids=str)
def test_they_compile_for_other_gpus(gpu):
    with emulated_triton(*gpu, runs=False) as binaries:
        trials.try_signs(import_kernels(SIGNS), CPU)
        trials.try_eden(layout_of(trials.TRIAL_SHAPES, 2), import_kernels(EDEN), CPU)
    assert len(binaries) == 7


def test_the_machine_notices_a_write_beyond_a_tensor():
    layout = layout_of(((256,),), 2)
    message = torch.empty(layout.message_bytes - 1, dtype=torch.uint8)
    with emulated_triton("cuda", T4, runs=True), pytest.raises(AssertionError, match="outside of the tensors"):
        import_kernels(EDEN).encode(torch.ones(256), layout, 0, message)


@pytest.mark.fails_a_trial
def test_pytorch_takes_over_on_a_gpu_that_the_compiler_does_not_know(monkeypatch, tmp_path, capsys):
    """LLVM aborts its process then."""
    (tmp_path / "sitecustomize.py").write_text(
        "import triton, types\n"
        "target = triton.backends.compiler.GPUTarget('cuda', 990, 32)\n"
        "triton.runtime.driver.set_active(types.SimpleNamespace(\n"
        "    get_current_target=lambda: target, get_current_device=int, get_current_stream=int\n"
        "))"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(child, "TIME_LIMIT", 1000)
    exchange.forget_trials()
    assert exchange.eden_kernels(CPU, 2) is None
    assert "Triton's trial has ended its process (killed by SIGABRT" in capsys.readouterr().err
    exchange.forget_trials()
