"""A script ends well without ``destroy_process_group``, and PyTorch's harmless warning stays out of its output."""

import os
import subprocess
import sys

import pytest

from manyhands.utils.processes import output

LATE_GLOO = """
import atexit, sys, time
from manyhands.scripts.ranks.script_process import prepare

def last_operation():
    sys.setswitchinterval(100)  # Gloo's thread gets the GIL as late as it would on a busy machine
    dist.all_gather([torch.empty(10**7)], torch.ones(10**7), async_op=True)
    end = time.monotonic() + 1
    while time.monotonic() < end:
        pass
    print("the end")

prepare()
atexit.register(last_operation)
import torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
"""


@pytest.mark.slow
@pytest.mark.linux
def test_a_thread_of_gloo_that_has_yet_to_free_a_tensor_does_not_abort_the_exit():
    variables = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "PYTHONUNBUFFERED": ""}
    done = subprocess.run([sys.executable, "-c", LATE_GLOO], env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "the end\n"), done.stderr


def test_only_the_warning_about_host_names_is_dropped(capfd):
    with output.without_host_name_warning():
        os.write(2, b"[W103 socket.cpp:207] [c10d] The hostname of the client socket cannot be retrieved. err=-3\n")
        os.write(2, b"within\n")
    os.write(2, b"after\n")
    assert capfd.readouterr().err.split() == ["within", "after"]
