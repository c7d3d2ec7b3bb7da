"""The threads that carry eden's buckets."""

import threading
import weakref

import pytest
import torch

from manyhands.clusters.processes.means.spare_threads import SpareThreads
from manyhands.clusters.processes.wire import restoring_switch_interval


@pytest.fixture(autouse=True)
def usual_interpreter():
    with restoring_switch_interval():
        yield


def test_no_work_waits_for_other_work_and_later_passes_start_no_thread():
    threads, barrier = SpareThreads(), threading.Barrier(5)

    def meet():
        barrier.wait()
        return threading.current_thread()

    def one_pass():
        futures = [threads.submit(meet) for _ in range(5)]
        return {future.result() for future in futures}

    first = one_pass()
    assert len(first) == 5
    assert one_pass() == first


def test_a_thread_survives_an_error_keeps_no_tensor_and_ends_with_its_owner():
    threads, tensor = SpareThreads(), torch.ones(3)
    thread, reference = threads.submit(threading.current_thread).result(), weakref.ref(tensor)
    assert isinstance(threads.submit(lambda: 1 / 0).exception(), ZeroDivisionError)
    assert threads.submit(tensor.numel).result() == 3
    del tensor
    assert reference() is None
    assert thread.is_alive()
    del threads
    thread.join()
