"""Training in a real kernel: progress, results, errors and the stop button."""

import re
from collections.abc import Iterator

import pytest

from jupyter_kernel import Kernel, Output, started
from manyhands.runs.folder import RunFolder

pytestmark = pytest.mark.slow

FIRST_CELL = '''
import glob, time, torch
import manyhands as mh

def must_wait():
    return bool(glob.glob("hol[d]"))  # a file that the code names would be an input of the run

class Held(mh.Strategy):
    """Waits in its third epoch while the file "hold" exists."""
    name = "<b>held"

    async def worker(self, node):
        steps = 0
        async for batch in node.batches():
            node.step(await node.mean_gradient(batch))
            steps += 1
            while steps > 8 and must_wait():
                time.sleep(0.01)

x = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
data = (x, (x.sum(1) > 0).long())
task = mh.Task(model=lambda: torch.nn.Linear(4, 2), train=data, test=data)

def specify(**more):
    return mh.Specification(strategy=Held(), workers=2, batch_size=10, epochs=4, **more)

whole = mh.train(specify(), task=task, out="whole", quiet=True)
'''


@pytest.fixture(scope="module")
def kernel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kernel]:
    with started(tmp_path_factory.mktemp("notebook")) as kernel:
        assert kernel.run(FIRST_CELL) == Output()
        yield kernel


def interrupted(kernel: Kernel, cell: str) -> Output:
    """Stop a cell when its bar has moved and it has a checkpoint."""
    before = set(kernel.folder.rglob("run.json"))

    def is_under_way(output: Output) -> bool:
        runs = {*kernel.folder.glob("*/run.json"), *kernel.folder.glob("*/*/run.json")} - before
        saved = any(int(one.name) for run in runs for one in RunFolder(run.parent).checkpoints())
        return saved and "<progress value=" in output.html[-1]

    (kernel.folder / "hold").write_text(str(len(before)))
    try:
        return kernel.run(cell, is_under_way)
    finally:
        (kernel.folder / "hold").unlink()


@pytest.mark.parametrize(
    "cell",
    [
        "mh.train(specify(), task=task, out='cut')",
        "mh.train(specify(cluster='processes'), task=task, out='real')",
        "mh.compare([specify()], seeds='0 1', task=task, out='study', jobs=2)",
    ],
    ids=["simulated", "processes", "study"],
)
def test_an_interrupted_cell_continues_and_displays_its_result(kernel: Kernel, cell: str) -> None:
    stopped = interrupted(kernel, cell)
    assert re.fullmatch(r"Interrupted\. To continue .*, run the cell again\.", stopped.error)
    assert "<progress" not in stopped.html[-1], "the bar is still there"
    again = kernel.run(f"result = {cell}\nresult")
    assert not again.error
    assert all(part in again.html[-1] for part in ("&lt;b&gt;held", "<table", "<img"))
    assert "<b>" not in "".join(stopped.html + again.html)
    checked = kernel.run("""
runs = result.runs if isinstance(result, mh.Study) else [mh.RunView.read(result)]
assert any(run.record.get("resumed") for run in runs)
torch.testing.assert_close(*(mh.load_model(one, task=task).module.weight for one in (runs[0].folder, whole)))
""")
    assert not checked.error


def test_an_interrupted_run_without_a_folder_names_one(kernel: Kernel) -> None:
    advice = interrupted(kernel, "mh.train(specify(), task=task)").error
    out = advice.partition("again with ")[2].removesuffix(".")
    assert (
        kernel.run(f"print(mh.train(specify(), task=task, {out}, quiet=True).history == whole.history)").printed
        == "True\n"
    )


def test_a_mistake_is_one_line(kernel: Kernel) -> None:
    assert kernel.run("specify(lr='fast')").error == "UserError: --lr must be a number, not 'fast'"


def test_a_file_of_a_run_displays_as_a_path(kernel: Kernel) -> None:
    output = kernel.run("whole / 'model.safetensors'")
    assert (output.error, output.html) == ("", [])
    assert "model.safetensors" in output.displayed[0]["text/plain"]
