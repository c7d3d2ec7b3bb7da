"""Each algorithm agrees with a plain loop, written from its paper or after CleanRL."""

from math import exp, log

import pytest
import torch
from torch import Tensor

from manyhands.plugins.rl.algorithms import (
    A2C,
    DQN,
    PPO,
    Algorithm,
    Rollout,
    VTrace,
    entropy,
    estimated_advantages,
    log_probs_of,
    values_of,
)

STEPS, COPIES, ACTIONS = 12, 3, 4
GAMMA = 0.9


def example(algorithm: Algorithm) -> Rollout:
    """Steps of which some end an episode and some cut it off; observations [2] have their own numbers."""
    generator = torch.Generator().manual_seed(5)
    over, cut = torch.zeros(2, STEPS, COPIES, dtype=torch.bool)
    over[4, 0] = over[7, 0] = over[11, 1] = over[2, 2] = True
    cut[6, 1] = cut[9, 0] = cut[11, 2] = cut[5, 2] = True
    after = algorithm.values(torch.randn(STEPS, COPIES, ACTIONS + 1, generator=generator))
    seen = torch.arange((STEPS + 1) * COPIES * 2.0).view(STEPS + 1, COPIES, 2)
    return Rollout(
        observations=seen,
        actions=torch.randint(ACTIONS, (STEPS, COPIES), generator=generator),
        outputs=torch.randn(STEPS + 1, COPIES, ACTIONS + 1, generator=generator),
        rewards=torch.randn(STEPS, COPIES, generator=generator),
        over=over,
        cut_values=torch.where(cut, after, torch.nan),
        last=torch.where((over | cut)[..., None], -seen[1:], seen[1:]),
    )


def policy(outputs: Tensor) -> list[float]:
    """The probabilities of the actions, by the definition of the softmax."""
    powers = [exp(float(number)) for number in outputs[:-1]]
    return [power / sum(powers) for power in powers]


def undecided(outputs: Tensor) -> float:
    return -sum(chance * log(chance) for chance in policy(outputs))


def sampled(steps: Tensor, length: int) -> Tensor:
    """Steps [T, n, …] in the order of samples: part after part of each copy."""
    parts = [steps[start : start + length, copy] for start in range(0, STEPS, length) for copy in range(COPIES)]
    return torch.stack(parts)


@pytest.mark.parametrize("smoothing", [0.0, 0.7, 1.0])
def test_advantages_are_the_discounted_sum_of_errors_until_an_episode_ends(smoothing: float) -> None:
    rollout = example(PPO())
    values = rollout.outputs[..., -1]
    found = estimated_advantages(rollout, GAMMA, smoothing)
    for copy in range(COPIES):
        for start in range(STEPS):
            total = 0.0
            for place in range(start, STEPS):
                cut = not rollout.cut_values[place, copy].isnan()
                after = rollout.cut_values[place, copy] if cut else values[place + 1, copy]
                error = rollout.rewards[place, copy] - values[place, copy]
                error += 0 if rollout.over[place, copy] else GAMMA * after
                total += (GAMMA * smoothing) ** (place - start) * float(error)
                if cut or rollout.over[place, copy]:
                    break
            assert found[start, copy] == pytest.approx(total, abs=1e-5)


def returns(rollout: Rollout, start: int, copy: int, ahead: int, after: Tensor) -> tuple[float, int, float]:
    """At most so many rewards, then the value of the last state; also its step, and what that value is worth."""
    total, discount = 0.0, 1.0
    for place in range(start, min(start + ahead, STEPS)):
        total, discount = total + discount * float(rollout.rewards[place, copy]), discount * GAMMA
        if rollout.over[place, copy]:
            return total, place, 0.0
        if not rollout.cut_values[place, copy].isnan():
            return total + discount * float(rollout.cut_values[place, copy]), place, discount
    return total + discount * float(after[place + 1, copy]), place, discount


def test_a2c_learns_from_returns_over_several_steps() -> None:
    algorithm = A2C(gamma=GAMMA, value=0.6, entropy=0.2)
    rollout = example(algorithm)
    _, targets = algorithm.samples(rollout)
    values = rollout.outputs[..., -1]
    wanted = torch.tensor([[returns(rollout, t, i, STEPS, values)[0] for i in range(COPIES)] for t in range(STEPS)])
    assert torch.allclose(targets[..., 2], sampled(wanted, 4), atol=1e-5)
    assert torch.allclose(targets[..., 1], sampled(wanted - values[:-1], 4), atol=1e-5)

    outputs = torch.randn(len(targets), 4, ACTIONS + 1)
    for sample, found in enumerate(algorithm.loss(outputs, targets)):
        total = 0.0
        for out, (action, gain, goal) in zip(outputs[sample], targets[sample].tolist(), strict=True):
            total -= gain * log(policy(out)[int(action)])
            total += 0.6 * (float(out[-1]) - goal) ** 2 / 2 - 0.2 * undecided(out)
        assert found == pytest.approx(total / 4, abs=1e-4)


@pytest.mark.parametrize("clip_values", [False, True])
def test_the_loss_of_ppo_is_that_of_cleanrl(clip_values: bool) -> None:
    algorithm = PPO(gamma=GAMMA, clip=0.1, clip_values=clip_values, value=0.5, entropy=0.02)
    rollout = example(algorithm)
    inputs, samples = algorithm.samples(rollout)
    assert torch.equal(inputs, sampled(rollout.observations, 4))
    targets = algorithm.batch(samples[:5])
    old = sampled(rollout.outputs, 4)[:5].flatten(0, 1)
    outputs = old + 0.3 * torch.randn(old.shape, generator=torch.Generator().manual_seed(2))

    actions = sampled(rollout.actions, 4)[:5].flatten()
    gains = sampled(estimated_advantages(rollout, GAMMA, 0.95), 4)[:5].flatten()
    b_returns, b_values = gains + old[:, -1], old[:, -1]
    before, now = (torch.distributions.Categorical(logits=out[:, :-1]) for out in (old, outputs))
    ratio = (now.log_prob(actions) - before.log_prob(actions)).exp()
    assert ((ratio - 1).abs() > 0.1).any()
    assert ((ratio - 1).abs() < 0.1).any()
    mb_advantages = (gains - gains.mean()) / (gains.std() + 1e-8)
    pg_loss = torch.max(-mb_advantages * ratio, -mb_advantages * torch.clamp(ratio, 0.9, 1.1)).mean()
    v_loss = (outputs[:, -1] - b_returns) ** 2
    if clip_values:
        v_clipped = b_values + torch.clamp(outputs[:, -1] - b_values, -0.1, 0.1)
        v_loss = torch.max(v_loss, (v_clipped - b_returns) ** 2)
    loss = pg_loss - 0.02 * now.entropy().mean() + 0.5 * (0.5 * v_loss.mean())
    assert torch.allclose(algorithm.loss(outputs.view(5, 4, -1), targets).mean(), loss, atol=1e-5)


def test_ppo_does_not_change_its_samples_when_it_scales_a_batch() -> None:
    _, samples = PPO().samples(example(PPO()))
    before = samples.clone()
    assert PPO().batch(samples)[..., 2].std() == pytest.approx(1, abs=1e-5)
    assert torch.equal(samples, before)


def test_v_trace_is_the_sum_of_equation_1() -> None:
    algorithm = VTrace(gamma=GAMMA, length=6, value=0.5, entropy=0.03)
    rollout = example(algorithm)
    inputs, targets = algorithm.samples(rollout)
    assert torch.equal(inputs[:, :-1], sampled(rollout.observations, 6))
    assert torch.equal(inputs[:, -1], torch.cat([rollout.observations[6], rollout.observations[12]]))
    outputs = torch.randn(len(inputs), 7, ACTIONS + 1, generator=torch.Generator().manual_seed(3), requires_grad=True)
    found = algorithm.loss(outputs, targets)

    for sample in range(len(inputs)):
        first, copy = 6 * (sample // COPIES), sample % COPIES
        out = outputs[sample].detach()
        values = out[:, -1].tolist()
        actions = rollout.actions[first : first + 6, copy].tolist()
        ratios = [  # ρ and c are the same, because both are cut off at 1
            min(1.0, policy(out[t])[action] / policy(rollout.outputs[first + t, copy])[action])
            for t, action in enumerate(actions)
        ]

        def reward_and_next(t: int, next_value: float, first: int = first, copy: int = copy) -> float:
            """r_t + γ · V(x_{t+1}), where V is 0 after the end, and the actor's estimate if the episode was cut off."""
            cut = float(rollout.cut_values[first + t, copy])
            after = 0.0 if rollout.over[first + t, copy] else next_value if cut != cut else cut
            return float(rollout.rewards[first + t, copy]) + GAMMA * after

        def ends(t: int, first: int = first, copy: int = copy) -> bool:
            return bool(rollout.over[first + t, copy]) or not rollout.cut_values[first + t, copy].isnan()

        corrected = []
        for s in range(7):
            total, weight = values[s], 1.0  # weight: γ^(t − s) · c_s · … · c_(t − 1)
            for t in range(s, 6):
                total += weight * ratios[t] * (reward_and_next(t, values[t + 1]) - values[t])
                if ends(t):
                    break
                weight *= GAMMA * ratios[t]
            corrected.append(total)
        own = outputs[sample]
        loss = torch.zeros(())
        for s, action in enumerate(actions):
            gain = ratios[s] * (reward_and_next(s, corrected[s + 1]) - values[s])
            loss = loss - gain * own[s, :-1].log_softmax(0)[action] + 0.5 * (own[s, -1] - corrected[s]) ** 2 / 2
            loss = loss - 0.03 * entropy(own[s])
        assert torch.allclose(found[sample], loss / 6, atol=1e-5)
        (slope,), (wanted,) = (
            torch.autograd.grad(one, outputs, retain_graph=True) for one in (found[sample], loss / 6)
        )
        assert torch.allclose(slope, wanted, atol=1e-5)


def test_deep_q_learning_looks_some_steps_ahead_within_an_episode() -> None:
    algorithm = DQN(gamma=GAMMA, n_step=3)
    rollout = example(algorithm)
    inputs, targets = algorithm.samples(rollout)
    best = torch.stack([values_of(out).max(-1).values for out in rollout.outputs])
    before, after = sampled(rollout.observations, 4), inputs[:, :, 1]
    assert torch.equal(inputs[:, :, 0], before)
    for sample in range(len(inputs)):
        for step in range(4):
            start, copy = 4 * (sample // COPIES) + step, sample % COPIES
            goal, place, worth = returns(rollout, start, copy, 3, best)
            action, rewards, discount, weight, error = targets[sample, step].tolist()
            known = float(rollout.cut_values[place, copy])
            value = float(best[place + 1, copy]) if known != known else known
            assert (action, weight) == (float(rollout.actions[start, copy]), 1)
            assert discount == pytest.approx(worth)
            assert rewards + discount * value == pytest.approx(goal, abs=1e-5)
            assert error == pytest.approx(
                abs(goal - float(values_of(rollout.outputs[start, copy])[int(action)])), abs=1e-5
            )
            assert torch.equal(after[sample, step], rollout.last[place, copy])


def test_the_loss_of_deep_q_learning_is_linear_for_large_errors() -> None:
    outputs = torch.randn(6, 4, 2, ACTIONS + 1, generator=torch.Generator().manual_seed(4)) * 2
    targets = torch.tensor([2.0, 0.5, 0.9, 0.7, 0.0]).expand(6, 4, 5)
    for sample, found in enumerate(DQN().loss(outputs, targets)):
        total = 0.0
        for before, after in outputs[sample].tolist():
            value = before[-1] + before[2] - sum(before[:-1]) / ACTIONS  # Wang et al. 2016, eq. 9
            best = after[-1] + max(after[:-1]) - sum(after[:-1]) / ACTIONS
            error = abs(value - 0.5 - 0.9 * best)
            total += 0.7 * (error**2 / 2 if error < 1 else error - 0.5)
        assert found == pytest.approx(total / 4, abs=1e-5)


def test_actions_have_the_probabilities_of_the_softmax() -> None:
    outputs = torch.tensor([1.0, -0.5, 0.3, 2.0, 9.0])
    noise = PPO().noise((40_000, 2, ACTIONS), torch.Generator().manual_seed(1))
    chosen = (outputs[:-1] + noise).argmax(-1).flatten()
    shares = chosen.bincount(minlength=ACTIONS) / len(chosen)
    assert shares.tolist() == pytest.approx(policy(outputs), abs=0.01)
    assert log_probs_of(outputs, torch.tensor(2)).exp() == pytest.approx(policy(outputs)[2])


def test_copies_explore_as_the_actors_of_ape_x() -> None:
    noise = DQN(explore=0.4).noise((40_000, 5, ACTIONS), torch.Generator().manual_seed(1))
    chosen = (torch.tensor([0.0, 0.0, 50.0, 0.0]) + noise).argmax(-1)
    for copy in range(5):
        explores = 0.4 ** (1 + copy / 4 * 7)  # Horgan et al. 2018, section 4.1
        shares = chosen[:, copy].bincount(minlength=ACTIONS) / len(chosen)
        wanted = [explores / ACTIONS] * ACTIONS
        wanted[2] += 1 - explores
        assert shares.tolist() == pytest.approx(wanted, abs=0.01)
