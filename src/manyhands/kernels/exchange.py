"""The `ExchangeKernels`: calls `quantisation.cpp` for int8 and e3m0, `eden.cpp`, `nesterov.cpp` and `signs.cpp`."""

import ctypes
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache, partial
from typing import ClassVar

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from manyhands.kernels.addresses import TensorForm, address, fields, vector_address
from manyhands.kernels.native import library
from manyhands.learner.fallback import Unsupported
from manyhands.updates.chunks import Piece, chunks, scratch
from manyhands.updates.codes.eden_codes import LEVELS
from manyhands.updates.codes.eden_layout import CodeLayout
from manyhands.updates.codes.sign_codes import ArrivedCodes, LeavingCode
from manyhands.updates.codes.signs import code_bytes
from manyhands.updates.compiled import is_plain
from manyhands.updates.compression import Compression, CompressionKernels, Feedback, Stream
from manyhands.updates.quantisation import E3M0, Bucketed, Int8
from manyhands.utils.machine.plain import wants_plain

FORMATS: dict[type[Bucketed], int] = {Int8: 0, E3M0: 1}
"""``Format`` in `quantisation.cpp`"""
BLOCK = 32
"""the most numbers that any processor codes together"""
NEARBY = 1024
"""as in `eden_scales.h`"""


def nesterov_step(weights: Tensor, gradient: Tensor, velocity: Tensor, lr: float, momentum: float) -> bool:
    functions, vectors, shape = _functions(), (weights, gradient, velocity), weights.shape
    are_alike = all(is_plain(vector) and vector.dtype == torch.float32 and vector.shape == shape for vector in vectors)
    if not (functions and are_alike):
        return False
    size = weights.numel()
    functions.manyhands_nesterov(*(address(vector, TensorForm(size)) for vector in vectors), size, lr, momentum)
    increment_version((weights, velocity))  # a script's run finds out by this what has changed
    return True


def has_kernels() -> bool:
    return _functions() is not None


def exchange_progress(
    own: Sequence[Tensor], shared: Tensor, arrived: ArrivedCodes | None, leaving: LeavingCode | None
) -> bool:
    if not (functions := _functions()):
        return False
    sizes = [vector.numel() for vector in own]
    size, length = sum(sizes), code_bytes(sum(sizes))
    exchange = _Exchange(size=size, shared=vector_address(shared, size))
    exchange.own = (ctypes.c_void_p * len(own))(*map(vector_address, own, sizes))
    exchange.sizes = (ctypes.c_int64 * len(own))(*sizes)
    if arrived:
        exchange.sent = vector_address(arrived.sent, length, torch.uint8)
        exchange.codes, exchange.workers = _addresses(arrived.codes, length), len(arrived.codes)
        exchange.shares = (ctypes.c_float * len(arrived.codes))(*arrived.shares)
    if leaving:
        exchange.out = vector_address(leaving.out, length, torch.uint8)
        exchange.unmerged, exchange.unmerged_count = _addresses(leaving.unmerged, length), len(leaving.unmerged)
        exchange.factor, exchange.added = leaving.factors
    functions.manyhands_exchange_progress(exchange)
    increment_version((*own, shared))
    return True


def encode_eden(numbers: Tensor, layout: CodeLayout, seed: int, message: Tensor) -> bool:
    if not (functions := _functions()):
        return False
    destination = vector_address(message, layout.message_bytes, torch.uint8)
    most_lines = max((tensor.rows + tensor.columns for tensor in layout.tensors), default=0)
    levels = numbers.new_empty(3 * most_lines + 2 * NEARBY, dtype=torch.int16)
    source = vector_address(numbers, layout.size)
    functions.manyhands_encode_eden(_as_structure(layout), source, seed, levels.data_ptr(), destination)
    return True


def decode_eden(messages: Tensor, layout: CodeLayout, mean: Tensor) -> bool:
    if not (functions := _functions()):
        return False
    first, stride = vector_address(messages[0], layout.message_bytes, torch.uint8), messages.stride(0)
    destination = vector_address(mean, layout.size)
    functions.manyhands_decode_eden(_as_structure(layout), first, stride, len(messages), destination)
    increment_version(mean)
    return True


@lru_cache(maxsize=1024)
def _as_structure(layout: CodeLayout) -> "_CodeLayout":
    numbers = [number for tensor in layout.tensors for number in tensor]
    table = (ctypes.c_int64 * len(numbers))(*numbers)
    return _CodeLayout(table, len(layout.tensors), layout.bits, layout.blocks_start, *LEVELS[layout.bits])


def _addresses(messages: Sequence[Tensor], length: int) -> "ctypes.Array[ctypes.c_void_p]":
    return (ctypes.c_void_p * len(messages))(*(vector_address(message, length, torch.uint8) for message in messages))


def kernels_of(compression: Compression) -> CompressionKernels | None:
    if not isinstance(compression, Int8 | E3M0) or compression.bucket % BLOCK:
        return None
    functions = _functions()
    return BucketKernels(compression, functions) if functions else None


class BucketKernels(CompressionKernels):
    """Raises RuntimeError for a vector of another type or length. A message may come from another machine."""

    def __init__(self, compression: Bucketed, functions: ctypes.CDLL) -> None:
        self._compression, self._functions = compression, functions

    def encode(self, numbers: Tensor, stream: Stream, feedback: Feedback | None = None) -> Tensor:
        size, bucket = numbers.numel(), self._compression.bucket
        first, length = vector_address(numbers, size), self._compression.message_bytes(size)
        message = scratch(length, "uint8")
        destination = vector_address(message, length, torch.uint8)
        for chunk in chunks(size, numbers, bucket):
            count = chunk.stop - chunk.start
            encoding = _Encoding(numbers=first + 4 * chunk.start, keeps_error=feedback is not None)
            if feedback and feedback.terms:
                terms = list(map(_as_floats, feedback.terms(chunk)))
                encoding.terms = tuple(vector_address(term, count) for term in terms)
                encoding.factor, encoding.decay = feedback.factor, feedback.decay
            if count and isinstance(self._compression, Int8):
                padded = -(-count // bucket) * bucket
                uniform, encoding.shift = stream.shifted_dither(padded, partial(self._uniform, padded, stream))
                encoding.uniform = vector_address(uniform[:padded], padded)
            self._functions.manyhands_quantise(self._chunk(chunk, size), encoding, destination)
        if feedback:
            increment_version(numbers)
        return message

    def mean(self, messages: Sequence[Tensor], size: int) -> Iterator[Piece]:
        length, like = self._compression.message_bytes(size), messages[0]
        addresses = _addresses(messages, length)
        for chunk in chunks(size, like, self._compression.bucket):
            mean = scratch(chunk.stop - chunk.start)
            self._functions.manyhands_quantised_mean(
                self._chunk(chunk, size), addresses, len(messages), vector_address(mean, chunk.stop - chunk.start)
            )
            yield chunk, mean

    def _uniform(self, count: int, stream: Stream) -> Tensor:
        """The numbers of `Stream.uniform`."""
        numbers = scratch(count)
        self._functions.manyhands_uniform(stream.draw() % 2**32, vector_address(numbers, count), count)
        return numbers

    def _chunk(self, place: slice, size: int) -> "_Chunk":
        compression = self._compression
        return _Chunk(FORMATS[type(compression)], compression.bucket, size, place.start, place.stop - place.start)


def _as_floats(vector: Tensor) -> Tensor:
    """A contiguous vector in float32. Even a conversion that does nothing takes longer than these checks."""
    return vector if vector.dtype == torch.float32 and vector.is_contiguous() else vector.float().contiguous()


class _Chunk(ctypes.Structure):
    """``Chunk`` in `quantisation.cpp`."""

    _fields_: ClassVar = fields(ctypes.c_int64, "format bucket size first count")


class _Encoding(ctypes.Structure):
    """``Encoding`` in `quantisation.cpp`."""

    _fields_: ClassVar = [
        ("numbers", ctypes.c_void_p),
        ("terms", ctypes.c_void_p * 2),
        ("factor", ctypes.c_float),
        ("decay", ctypes.c_float),
        ("uniform", ctypes.c_void_p),
        ("shift", ctypes.c_float),
        ("keeps_error", ctypes.c_bool),
    ]


class _Exchange(ctypes.Structure):
    """``Exchange`` in `signs.cpp`."""

    _fields_: ClassVar = [
        *fields(ctypes.c_int64, "size workers unmerged_count"),
        *fields(ctypes.c_void_p, "shared sent out"),
        *fields(ctypes.POINTER(ctypes.c_void_p), "own codes unmerged"),
        ("sizes", ctypes.POINTER(ctypes.c_int64)),
        ("shares", ctypes.POINTER(ctypes.c_float)),
        *fields(ctypes.c_float, "factor added"),
    ]


class _CodeLayout(ctypes.Structure):
    """``CodeLayout`` in `eden.cpp`."""

    _fields_: ClassVar = [
        ("tensors", ctypes.POINTER(ctypes.c_int64)),
        *fields(ctypes.c_int64, "tensor_count bits blocks_start"),
        *fields(ctypes.c_float, "intervals lowest spacing"),
    ]


def _functions() -> ctypes.CDLL | None:
    return None if wants_plain() else _load_functions()


@cache
def _load_functions() -> ctypes.CDLL | None:
    try:
        functions = library()
    except Unsupported:
        return None
    chunk, pointer, number = ctypes.POINTER(_Chunk), ctypes.c_void_p, ctypes.c_int64
    functions.manyhands_quantise.argtypes = [chunk, ctypes.POINTER(_Encoding), pointer]
    functions.manyhands_quantised_mean.argtypes = [chunk, pointer, number, pointer]
    functions.manyhands_uniform.argtypes = [ctypes.c_uint32, pointer, number]
    functions.manyhands_nesterov.argtypes = [pointer, pointer, pointer, number, ctypes.c_float, ctypes.c_float]
    functions.manyhands_exchange_progress.argtypes = [ctypes.POINTER(_Exchange)]
    layout = ctypes.POINTER(_CodeLayout)
    functions.manyhands_encode_eden.argtypes = [layout, pointer, ctypes.c_uint32, pointer, pointer]
    functions.manyhands_decode_eden.argtypes = [layout, pointer, number, number, pointer]
    return functions
