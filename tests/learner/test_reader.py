"""The processes that read a Dataset ahead."""

import os
import signal

import numpy as np
import pytest
import torch

from manyhands.learner.reader import BatchReader
from manyhands.tasks.samples.sources import Items

pytestmark = pytest.mark.linux
PLACES = np.arange(2)


class Signalled:
    """The process that reads an item gets SIGTERM, but not from the process that has started it."""

    def __len__(self) -> int:
        return 2

    def __getitem__(self, place: int) -> tuple[torch.Tensor, int]:
        if os.getpid() != self.owner:
            os.kill(os.getpid(), signal.SIGTERM)
        return torch.zeros(1), os.getpid()

    owner = os.getpid()


@pytest.mark.slow
def test_a_reader_outlives_a_signal_to_all_processes_of_the_command() -> None:
    reader = BatchReader(Items(Signalled(), PLACES), processes=1, most=2)
    try:
        reader.expect(PLACES, 0)
        assert int(reader.read(PLACES, 0)[1][0]) != os.getpid()
    finally:
        reader.close()
