"""``manyhands launch`` with scripts that start their own processes, or choose their own port and ranks."""

import re

import pytest

from launches import FIRST, terminals_in
from ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.linux]

SCRIPT = """
import os, sys, torch

def work(i, n):
    {variables}
    torch.distributed.init_process_group("gloo", {arguments})
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    model(torch.tensor([float(torch.distributed.get_rank())])).backward()
    print(f"{{type(model).__module__.partition('.')[0]}} has the mean {{model.module.weight.grad.item():.1f}}")
    globals()["kept"] = model  # if it freed the group, it would hold the GIL and wait for a thread that needs it
    torch.distributed.destroy_process_group()

if __name__ == "__main__":
    {start}
"""
SPAWN = "torch.multiprocessing.set_executable(sys.executable); torch.multiprocessing.spawn(work, [2], 2)"
"""With this executable, the processes are copies too."""
FORK = "torch.multiprocessing.start_processes(work, [2], 2, start_method='fork')"


@pytest.fixture
def start(tmp_path):
    with terminals_in(tmp_path) as start:
        yield start


def tutorial(start):
    variables = f"os.environ.update(MASTER_ADDR='localhost', MASTER_PORT='{free_port()}')"
    return SCRIPT.format(variables=variables, arguments="rank=i, world_size=n", start=start)


def test_the_tutorial_runs_once_on_a_host_with_two_gpus(start):
    launch = "import runpy; from manyhands.utils.pytorch import device; device.gpu_count = lambda: 2"
    launch += "; device.gpu_names = lambda: ['L4'] * 2"
    command = f"python -c \"{launch}; runpy.run_module('manyhands', run_name='__main__')\""
    host = start(f"{command} launch --hosts 1 --strategy all-reduce train.py", tutorial(SPAWN))
    host.ends(0)
    assert host.output.count("manyhands has the mean 0.5") == 2
    assert host.output.count("the script uses manyhands' DDP") == 1
    assert "did nothing" not in host.output


def test_on_two_hosts_the_tutorial_stops_and_runs_with_the_advised_lines(start):
    first = start(f"{FIRST} --hosts 2 train.py", script := tutorial(FORK))
    for host in (first, start(first.join, script)):
        host.ends(2, "in line 6 of train.py, remove the lines that set MASTER_ADDR or MASTER_PORT")
    arguments = ", ".join(re.search("give (rank=.*) and (world_size=.*), and keep", first.output).groups())
    mended = SCRIPT.format(variables="", arguments=arguments, start=f"{FORK}; {FORK}")
    first = start(f"{FIRST} --hosts 2 train.py", mended)
    for host in (first, start(first.join, mended)):
        host.ends(0)
        assert host.output.count("torch has the mean 1.5") == 4


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [("rank=0, world_size=1", "a world size of 1 in a job of 2"), ("rank=0, world_size=2", "rank 0 to two processes")],
)
def test_ranks_that_contradict_the_job_stop_it(arguments, expected, start):
    script = SCRIPT.format(variables="", arguments=arguments, start="work(0, 1)")
    first = start(f"{FIRST} --hosts 2 train.py", script)
    for host in (first, start(first.join, script)):
        host.ends(2, expected)


def test_a_script_may_have_its_own_address_and_order_of_ranks(start):
    arguments = f"'tcp://127.0.0.1:{free_port()}', rank=1 - int(os.environ['RANK']), world_size=2"
    script = SCRIPT.format(variables="", arguments=arguments, start="work(0, 1)")
    first = start(f"{FIRST} --hosts 2 train.py", script)
    for host in (first, start(first.join, script)):
        host.ends(0, "torch has the mean 0.5")


def test_an_older_script_gets_its_local_rank(start):
    host = start("manyhands launch --hosts 1 --per-host 2 --with-local-rank train.py a", "import sys; print(sys.argv)")
    host.ends(0)
    assert sorted(re.findall(r"'--local_rank=(\d)', 'a'", host.output)) == ["0", "1"]
