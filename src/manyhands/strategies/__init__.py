"""Training strategies: how the workers train together. One file per method; import a new one here to register it.

It may import `nodes` and the layers below that, but no clock and no connection.
"""

from manyhands.strategies import auto  # noqa: F401  (they register "auto" and topologies)
from manyhands.strategies.ad_psgd import AsynchronousGossip
from manyhands.strategies.all_reduce import AllReduce
from manyhands.strategies.alone import Alone
from manyhands.strategies.ape_x import ApeX
from manyhands.strategies.asynchronous import Asynchronous
from manyhands.strategies.base import STRATEGIES, DividedModel, Strategy, from_options, parse_strategy
from manyhands.strategies.data_parallel import DataParallel
from manyhands.strategies.dd_ppo import DDPPO
from manyhands.strategies.decoupled_diloco import DecoupledDiLoCo
from manyhands.strategies.demo import DeMo
from manyhands.strategies.diloco import DiLoCo
from manyhands.strategies.ditto import Ditto
from manyhands.strategies.eager_diloco import EagerDiLoCo
from manyhands.strategies.elastic_averaging import ElasticAveraging
from manyhands.strategies.fedasync import FedAsync
from manyhands.strategies.fedavg import FedAvg
from manyhands.strategies.fedbn import FedBN
from manyhands.strategies.fedbuff import FedBuff
from manyhands.strategies.feddyn import FedDyn
from manyhands.strategies.federated import Federated
from manyhands.strategies.fednova import FedNova
from manyhands.strategies.fedopt import FedOpt
from manyhands.strategies.fedper import FedPer, Personal
from manyhands.strategies.fedprox import FedProx
from manyhands.strategies.fedrep import FedRep
from manyhands.strategies.fedsgd import FedSGD
from manyhands.strategies.gossip import Gossip
from manyhands.strategies.helpers import graphs  # noqa: F401  (they register "auto" and topologies)
from manyhands.strategies.helpers.capabilities import Capabilities
from manyhands.strategies.impala import Impala
from manyhands.strategies.local_sgd import LocalSGD
from manyhands.strategies.moon import Moon
from manyhands.strategies.noloco import NoLoCo
from manyhands.strategies.parameter_server import ParameterServer
from manyhands.strategies.peer_gradients import PeerGradients
from manyhands.strategies.pipeline import Pipeline
from manyhands.strategies.pipeline_schedules import Move, PipelineSchedule
from manyhands.strategies.post_local_sgd import PostLocalSGD
from manyhands.strategies.push_sum import PushSum
from manyhands.strategies.scaffold import Scaffold
from manyhands.strategies.single import Single
from manyhands.strategies.slow_momentum import SlowMomentum
from manyhands.strategies.sparse_loco import SparseLoCo
from manyhands.strategies.streaming_diloco import StreamingDiLoCo
from manyhands.strategies.streaming_sgd import StreamingSGD
from manyhands.strategies.tensor_parallel import TensorParallel
from manyhands.strategies.zero import Zero
from manyhands.updates import dp_sgd  # noqa: F401  (registers a kind of privacy)
from manyhands.updates.aggregation import Aggregation, UniformMean
from manyhands.updates.chunks import elementwise
from manyhands.utils.config.refusals import Refusal
from manyhands.utils.seeds import seeded, stream

__all__ = [
    "DDPPO",
    "STRATEGIES",
    "Aggregation",
    "AllReduce",
    "Alone",
    "ApeX",
    "Asynchronous",
    "AsynchronousGossip",
    "Capabilities",
    "DataParallel",
    "DeMo",
    "DecoupledDiLoCo",
    "DiLoCo",
    "Ditto",
    "DividedModel",
    "EagerDiLoCo",
    "ElasticAveraging",
    "FedAsync",
    "FedAvg",
    "FedBN",
    "FedBuff",
    "FedDyn",
    "FedNova",
    "FedOpt",
    "FedPer",
    "FedProx",
    "FedRep",
    "FedSGD",
    "Federated",
    "Gossip",
    "Impala",
    "LocalSGD",
    "Moon",
    "Move",
    "NoLoCo",
    "ParameterServer",
    "PeerGradients",
    "Personal",
    "Pipeline",
    "PipelineSchedule",
    "PostLocalSGD",
    "PushSum",
    "Refusal",
    "Scaffold",
    "Single",
    "SlowMomentum",
    "SparseLoCo",
    "Strategy",
    "StreamingDiLoCo",
    "StreamingSGD",
    "TensorParallel",
    "UniformMean",
    "Zero",
    "elementwise",
    "from_options",
    "parse_strategy",
    "seeded",
    "stream",
]

for _name in sorted(STRATEGIES):  # in alphabetical order; users' own strategies come last
    STRATEGIES[_name] = STRATEGIES.pop(_name)
