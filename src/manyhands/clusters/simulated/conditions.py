"""The conditions of a simulated run, from which ``--strategy auto`` chooses."""

from dataclasses import replace

import torch

from manyhands.clusters.simulated.hardware.costs import Costs
from manyhands.clusters.simulated.hardware.gpus import USABLE
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.clusters.simulated.loop import clock_profile
from manyhands.clusters.simulated.overlap import overlaps
from manyhands.learner.optimizers.torch_optimizer import TorchOptimizer
from manyhands.learner.precision import FP32
from manyhands.nodes.streams.progress_stream import ENCODING_BYTES, MERGING_BYTES
from manyhands.optim.optimizers import SGD, Optimizer
from manyhands.strategies.auto import DdpConditions, TrainingConditions, pack_buckets
from manyhands.tasks.cost import Cost, buckets
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.updates.codes.eden import coded_bucket_bytes
from manyhands.updates.codes.eden_coder import bytes_by_bits
from manyhands.updates.compression import CompressionUse


def conditions_of(experiment: Experiment) -> TrainingConditions:
    """The slowest device and the slowest link set the pace. Evaluations are free here, so no period must fit them."""
    run, cost = experiment.specification, experiment.architecture.passes().typical.cost
    cluster, workers, weights = run.cluster.require(Simulated), run.size, experiment.layout.parameters
    profile = clock_profile(experiment).among(workers).for_model(cost.work, cost.forward_flops, run.batch_size)
    profile = replace(profile, overlaps=overlaps(experiment, profile))
    costs, factors = Costs.of(experiment, profile), cluster.computing_factors(workers, run.seed)
    slowdowns = [factors.get(rank, 1.0) / (cluster.cpus or 1) for rank in range(workers)]
    flops = cost.forward_flops * (1 - profile.backward_share * (1 - cost.backward))
    update_ns = profile.vector_ns(12 * weights, experiment.optimizer.flops(experiment.layout.shapes))

    def step_seconds(batch_size: int) -> float:
        return (run.accumulate * profile.step_ns(flops, batch_size) + update_ns) / 1e9

    mean_ns, add_ns = (
        profile.compression_ns("e3m0", use) for use in (CompressionUse("mean", weights), CompressionUse("add", weights))
    )
    backward = max(slowdowns) * profile.backward_share * profile.step_ns(flops, run.batch_size) / 1e9
    leads = [backward * (1 - share) if profile.overlaps else 0.0 for _, share in cost.ready]
    coded_buckets = pack_buckets([4 * size for size, _ in cost.ready], leads, coded_bucket_bytes(4 * weights))
    return TrainingConditions(
        workers=workers,
        step_seconds=max(slowdowns) * step_seconds(run.batch_size),
        alone_seconds=min(slowdowns) * step_seconds(workers * run.batch_size),
        update_seconds=min(slowdowns) * update_ns / 1e9,
        bandwidth=profile.backend.efficiency * costs.rate_while_all_send(workers),
        latency=costs.latency / 1e9 + profile.backend.collective_seconds,
        weights=weights,
        gradient_bytes=weights * (2 if run.wire == "bf16" else 4),
        overlap_seconds=max(slowdowns) * _overlap_share(profile, cost) * profile.step_ns(flops, run.batch_size) / 1e9,
        exact_buckets=max(1, len(buckets(cost.ready))) if profile.overlaps else 1,
        compression_seconds=max(slowdowns) * (mean_ns + (workers - 1) * add_ns) / 1e9,
        eden_seconds=max(slowdowns) * profile.eden_ns(weights, workers) / 1e9,
        sign_seconds=max(slowdowns) * profile.vector_ns((ENCODING_BYTES + MERGING_BYTES) * weights) / 1e9,
        eden_bytes=bytes_by_bits(experiment.layout.shapes),
        backward=DdpConditions(buckets=coded_buckets),
        message_seconds=(workers - 1) * (profile.backend.send_seconds + profile.backend.receive_seconds),
        message_gap=costs.latency_ns / 1e9,
        steps=experiment.plan.steps,
        optimizer_is_adaptive=not _is_sgd(experiment.optimizer),
        optimizer_is_plain=_is_sgd(experiment.optimizer) and not _has_momentum(experiment.optimizer),
        free_memory=USABLE * profile.gpu.memory - _needed_bytes(experiment) if profile.gpu else None,
    )


def _is_sgd(optimizer: Optimizer) -> bool:
    if isinstance(optimizer, TorchOptimizer):
        return all(isinstance(part, torch.optim.SGD) for part in optimizer.flat.optimizers)
    return isinstance(optimizer, SGD)


def _has_momentum(optimizer: Optimizer) -> bool:
    """Whether it is SGD with momentum."""
    if isinstance(optimizer, TorchOptimizer):
        return any(group.get("momentum") for group in optimizer.flat.scheduled.at(0))
    return isinstance(optimizer, SGD) and optimizer.momentum > 0


def _overlap_share(profile: DeviceProfile, cost: Cost) -> float:
    """The share of a batch's time that is left when the first gradients can be sent."""
    first_ready = min((share for _, share in buckets(cost.ready)), default=1.0)
    return profile.backward_share * (1 - first_ready) if profile.overlaps else 0.0


def _needed_bytes(experiment: Experiment) -> int:
    """For the weights, the gradient, the optimizer's state and the activations."""
    gradient = torch.empty(experiment.layout.parameters, dtype=torch.float32, device="meta")
    state = experiment.optimizer.state_like(gradient).values()
    tensors = [*experiment.architecture.meta_module.parameters(), gradient, *state]
    return sum(tensor.nbytes for tensor in tensors) + experiment.activation_bytes(FP32)
