"""Faults in Triton and in a GPU's operations. The messages keep the CPU's bits, and one line names the remedy."""

import importlib
import sys
import sysconfig

import pytest
import torch
from torch import nn

import emulated_gpu
import manyhands as mh
from manyhands.cli import doctor
from manyhands.kernels import exchange as cpu_kernels
from manyhands.kernels.gpu import child, exchange, on_cpu, trials
from manyhands.updates.codes import eden_codes
from manyhands.utils.machine.plain import PLAIN

pytestmark = pytest.mark.fails_a_trial
CPU, EDEN = trials.CPU, trials.Code("eden", 2)


@pytest.fixture(autouse=True)
def nothing_is_remembered(monkeypatch, tmp_path):
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path / "cache"))
    exchange.forget_trials()
    yield
    exchange.forget_trials()


@pytest.fixture
def install_triton(monkeypatch, tmp_path):
    """Makes a package of that name, whose import runs some code."""

    def install(code):
        (tmp_path / "triton.py").write_text(code)
        importlib.invalidate_caches()

    monkeypatch.syspath_prepend(tmp_path)
    for name in ("triton", "manyhands.kernels.gpu.eden"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    return install


@pytest.fixture
def children(monkeypatch):
    """Has an entry for each child. They survive without being started."""
    started = []
    monkeypatch.setattr(child, "_run_child", lambda *trial: started.append(trial) or child.SURVIVED)
    return started


def break_shifts(monkeypatch):
    """Let the emulated GPU get shifts wrong, as MPS did in torch 2.6."""
    carry_out = emulated_gpu._carry_out

    def with_wrong_shift(function, args, kwargs):
        result = carry_out(function, args, kwargs)
        if "shift" in function.__name__ and isinstance(result, emulated_gpu.OnGPU):
            result.host &= 0x7F
        return result

    monkeypatch.setattr(emulated_gpu, "_carry_out", with_wrong_shift)


def the_line(capsys):
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "compresses the messages" in line]
    return line


@pytest.mark.slow
def test_a_compiler_that_aborts_ends_only_the_child_and_is_remembered(install_triton, capsys, monkeypatch):
    install_triton("import os; print('LLVM ERROR: Cannot select', flush=True); os._exit(134)")
    assert exchange.eden_kernels(CPU, 2) is None
    line = the_line(capsys)
    assert "(exit status 134: LLVM ERROR: Cannot select). Install a newer PyTorch" in line
    exchange.forget_trials()
    monkeypatch.delattr(child, "Background")
    assert exchange.eden_kernels(CPU, 2) is None
    assert the_line(capsys) == line


@pytest.mark.slow
def test_a_compiler_that_hangs_is_ended(install_triton, capsys, monkeypatch, tmp_path):
    mark = tmp_path / "hangs"
    install_triton(f"import time; open({str(mark)!r}, 'w').close(); time.sleep(1000)")
    monkeypatch.setattr(child, "monotonic", lambda: 1000 * mark.exists())
    assert exchange.eden_kernels(CPU, 2) is None
    assert "Triton's trial has not finished within 60 s" in the_line(capsys)


def test_a_child_is_needed_once_for_each_code_and_triton_and_in_doctor(install_triton, children):
    install_triton("")
    for code in (EDEN, EDEN, trials.SIGNS):
        child.check_survival(CPU, code)
    assert len(children) == 2
    child.check_survival(CPU, EDEN, is_fresh=True)
    install_triton("# a new version")
    child.check_survival(CPU, EDEN)
    assert len(children) == 4


@pytest.mark.parametrize("content", [b"surv", bytes(8), b"\xff\n\xfe"])
def test_a_damaged_outcome_is_replaced(content, install_triton, children, tmp_path):
    install_triton("")
    child.check_survival(CPU, EDEN)
    (file,) = (tmp_path / "cache").iterdir()
    file.write_bytes(content)
    for _ in range(2):
        child.check_survival(CPU, EDEN)
    assert len(children) == 2


@pytest.mark.slow
def test_a_child_on_a_full_gpu_proves_nothing(install_triton, tmp_path, capsys):
    install_triton("import torch; raise torch.OutOfMemoryError")
    assert exchange.eden_kernels(CPU, 2) is None
    assert "while the GPU is idle" in the_line(capsys)
    assert not (tmp_path / "cache").exists()


@pytest.mark.parametrize(("tool", "remedy"), [("", "apt install gcc"), ("gcc", "Python.h. Install Python's headers")])
def test_a_missing_tool_is_named(tool, remedy, install_triton, children, monkeypatch, tmp_path, capsys):
    install_triton("raise OSError('gcc main.c -O3 -shared returned non-zero exit status 1')")
    monkeypatch.setattr("shutil.which", lambda name: tool)
    monkeypatch.setattr(sysconfig, "get_paths", lambda scheme: {"include": tmp_path})
    assert exchange.eden_kernels(CPU, 2) is None
    assert remedy in the_line(capsys)


def test_a_kernel_with_other_bits_is_not_used(install_triton, children, monkeypatch, capsys):
    install_triton("")
    monkeypatch.setattr(exchange, "import_kernels", lambda code: on_cpu)
    assert exchange.sign_kernels(CPU) is on_cpu
    monkeypatch.setattr(on_cpu, "decode", lambda *_: None)
    assert exchange.eden_kernels(CPU, 1) is exchange.eden_kernels(CPU, 2) is None
    assert "Triton gives other bits" in the_line(capsys)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["streaming-sgd:period=1", "all-reduce:compression=eden:2"])
def test_a_gpu_with_a_wrong_operation_trains_the_right_weights(strategy, monkeypatch, tmp_path, capsys):
    def weights(name):
        torch.manual_seed(0)
        samples = torch.randn(128, 64), torch.arange(128) % 16
        task = mh.Task(model=nn.Linear(64, 16), train=samples, test=samples)
        options = mh.Specification(strategy=strategy, workers=2, batch_size=16, epochs=1, device="mps")
        with emulated_gpu.emulated_gpu("mps"):
            return (mh.train(options, task=task, out=tmp_path / name) / "model.safetensors").read_bytes()[-4000:]

    right = weights("right")
    assert "compresses" not in capsys.readouterr().err
    break_shifts(monkeypatch)
    assert weights("faulty") == right
    assert "the CPU compresses the messages, which is slower" in the_line(capsys)


def test_the_variable_leaves_only_pytorch_on_the_cpu(monkeypatch, capsys):
    layout, numbers = eden_codes.layout_of(((20, 30),), 2), torch.randn(600)
    expected = torch.empty(layout.message_bytes, dtype=torch.uint8)
    eden_codes.encode(numbers, layout, 5, expected)
    monkeypatch.setenv(PLAIN, "1")
    assert not cpu_kernels.has_kernels()
    break_shifts(monkeypatch)
    with emulated_gpu.emulated_gpu("cuda"):
        message = torch.zeros_like(expected).cuda()
        eden_codes.encode(numbers.cuda(), layout, 5, message)
        assert message.cpu().equal(expected)
    assert not capsys.readouterr().err


@pytest.mark.slow
def test_doctor_says_what_codes_on_each_gpu(monkeypatch):
    faults = []
    with emulated_gpu.emulated_gpu("mps"):
        assert doctor._self_checks(faults.append)["coding on mps:0"].count("by PyTorch") == 4
        assert not faults
        break_shifts(monkeypatch)
        assert doctor._self_checks(faults.append)["coding on mps:0"].count("by the CPU") == 4
    assert "Update PyTorch" in faults[0]
