"""An environment of Gymnasium that the user has written and registered."""

import gymnasium
import numpy as np
import pytest
import torch

from manyhands import RunView, Specification, lab, load_task
from manyhands.runs.folder import RunFolder

pytestmark = pytest.mark.slow


def lamp_class():
    class Lamp(gymnasium.Env):
        """One step, with a prize for the action that repeats a lamp. It draws from NumPy's global generator."""

        metadata = {"render_modes": ["rgb_array"], "render_fps": 4}  # noqa: RUF012
        observation_space, action_space = gymnasium.spaces.Discrete(2), gymnasium.spaces.Discrete(2)
        pictures = 0

        def __init__(self, prize=1.0, ends=True, render_mode=None):
            self._prize, self._ends, self.render_mode = prize, ends, render_mode

        def reset(self, *, seed=None, options=None):
            super().reset(seed=seed)
            self._lamp = np.random.randint(2)
            return self._lamp, {}

        def step(self, action):
            return 0, self._prize * float(action == self._lamp), self._ends, False, {}

        def render(self):
            type(self).pictures += 1
            return np.zeros((4, 4, 3), np.uint8)

    return Lamp


@pytest.fixture
def register():
    yield lambda **options: gymnasium.register("own/Lamp-v0", entry_point=lamp_class(), kwargs=options)
    del gymnasium.registry["own/Lamp-v0"]


def test_one_seed_gives_one_result_on_all_clusters(register, tmp_path, capsys):
    register(prize=5.0)
    models = []
    for number, cluster in enumerate(("simulated", "simulated", "processes")):
        options = Specification(task="gym:own/Lamp-v0/mlp:steps=2000", workers=2, epochs=2, cluster=cluster)
        run = lab.train(options, out=tmp_path / str(number))
        assert RunView.read(run).history[-1]["test_return"] == 5
        models.append(dict(RunFolder(run).read_model()))
    torch.testing.assert_close(models[0], models[1], atol=0, rtol=0)
    torch.testing.assert_close(models[0], models[2], atol=1e-4, rtol=0)
    assert "cut off after 10,000 steps" in " ".join(capsys.readouterr().err.split())


def test_a_name_can_have_a_module_and_only_kept_pictures_are_drawn(register):
    register(ends=False)
    environment = load_task("gym:gymnasium.envs:own/Lamp-v0/mlp:steps=100").acting.environment
    environment.limit = 50
    assert len(list(environment.film(lambda _: torch.zeros(1, dtype=torch.int64), 0, range(0, 51, 25)))) == 3
    assert gymnasium.spec("own/Lamp-v0").entry_point.pictures <= 4  # Gymnasium checks the first one
