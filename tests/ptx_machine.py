"""Runs the PTX of a Triton kernel on the CPU. Each program must be one warp.

A register is an array with a value for each thread of the launch. The threads with the lowest program counter run next,
so branches join as early as they can. An access that is misaligned or outside of the launch's tensors fails, and so
does an instruction that a GPU may round as it likes.
"""

import ctypes
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
from torch import Tensor

WARP, SHARED_BYTES = 32, 4096
UNSET = 0xA5A5A5A5
"""the value of a register before its first write"""
OF_WHOLE_WARP = ("bar", "redux", "shfl")
ELEMENTWISE: dict[str, Callable[..., np.ndarray]] = {
    "abs": np.abs,
    "add": np.add,
    "and": np.bitwise_and,
    "mad": lambda first, second, addend: first * second + addend,
    "max": np.fmax,
    "min": np.fmin,
    "mov": np.copy,
    "mul": np.multiply,
    "neg": np.negative,
    "not": np.invert,
    "or": np.bitwise_or,
    "popc": np.bitwise_count,
    "sub": np.subtract,
    "xor": np.bitwise_xor,
}
COMPARISONS = {
    "eq": np.equal,
    "ne": np.not_equal,
    "lt": np.less,
    "le": np.less_equal,
    "gt": np.greater,
    "ge": np.greater_equal,
}


class Instruction(NamedTuple):
    """A line such as ``@!%p1 add.rn.f32 %r3, %r1, %r2;``."""

    guard: str
    opcode: str
    modifiers: list[str]
    operands: list[str]

    @property
    def type(self) -> str:
        return self.modifiers[-1]


class Program(NamedTuple):
    instructions: list[Instruction]
    labels: dict[str, int]


@cache
def parse(ptx: str) -> Program:
    """Read the body of the only kernel."""
    body = re.sub("//.*", "", ptx).partition(".entry")[2].partition("{")[2].partition("$L__func_end")[0]
    program = Program([], {})
    for line in map(str.strip, body.splitlines()):
        if line.endswith(":"):
            program.labels[line.removesuffix(":")] = len(program.instructions)
        elif match := re.fullmatch(r"(?:@(\S+)\s+)?([a-z][\w.:]*)\s*(.*);", line):
            opcode, *modifiers = match[2].split(".")
            operands = re.findall(r"\{.*?\}|\[.*?\]|[^,]+", match[3].replace(" ", ""))
            program.instructions.append(Instruction(match[1] or "", opcode, modifiers, operands))
    return program


def numpy_type(name: str) -> np.dtype:
    """Translate a type of PTX, such as ``s32``."""
    if name == "pred":
        return np.dtype(bool)
    return np.dtype({"b": "uint", "u": "uint", "s": "int", "f": "float"}[name[0]] + name[1:])


def _bits_of(values: np.ndarray) -> np.ndarray:
    return np.ascontiguousarray(values).view(f"uint{8 * values.itemsize}")


def _names_in(operand: str) -> list[str]:
    return operand.strip("{}").split(",")


class Memory:
    """Stretches of bytes, by their first address."""

    def __init__(self, stretches: Sequence[tuple[int, np.ndarray]]) -> None:
        self._stretches = stretches

    @classmethod
    def of(cls, tensors: Sequence[Tensor]) -> "Memory":
        """Give access to these tensors, each from its first number to its last."""
        stretches = []
        for tensor in filter(Tensor.numel, tensors):
            last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
            content = (ctypes.c_uint8 * ((last + 1) * tensor.itemsize)).from_address(tensor.data_ptr())
            stretches.append((tensor.data_ptr(), np.frombuffer(content, np.uint8)))
        return cls(stretches)

    def read(self, addresses: np.ndarray, size: int) -> np.ndarray:
        """Return so many bytes at each address."""
        rows = np.empty((len(addresses), size), np.uint8)
        for content, is_inside, offsets in self._locate(addresses, size):
            rows[is_inside] = content[offsets]
        return rows

    def write(self, addresses: np.ndarray, rows: np.ndarray) -> None:
        for content, is_inside, offsets in self._locate(addresses, rows.shape[1]):
            content[offsets] = rows[is_inside]

    def _locate(self, addresses: np.ndarray, size: int) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]]:
        assert not (addresses % size).any(), "an access is misaligned"
        places, is_found = [], np.zeros(len(addresses), bool)
        for start, content in self._stretches:
            is_inside = (start <= addresses) & (addresses + size <= start + len(content))
            places.append((content, is_inside, addresses[is_inside, None] - start + np.arange(size)))
            is_found |= is_inside
        assert is_found.all(), "an access is outside of the tensors"
        return places


class Launch:
    """One launch with so many ``programs``. The ``arguments`` are tensors, whole numbers and floats."""

    def __init__(self, ptx: str, programs: int, arguments: Sequence[Tensor | int | float]) -> None:
        self._program, self._arguments = parse(ptx), arguments
        self._global = Memory.of([argument for argument in arguments if isinstance(argument, Tensor)])
        self._shared = Memory([(0, np.zeros(programs * SHARED_BYTES, np.uint8))])
        self._threads = np.arange(programs * WARP)
        """those that carry out the present instruction"""
        self._counters = counters = np.zeros_like(self._threads)
        self._registers = defaultdict(lambda: np.full(len(counters), UNSET, np.uint64))
        self._registers["%ctaid.x"], self._registers["%tid.x"] = np.divmod(self._threads.astype(np.uint64), WARP)

    def run(self) -> None:
        instructions = self._program.instructions
        needs_warp = np.array([instruction.opcode in OF_WHOLE_WARP for instruction in instructions] + [False])
        while (is_running := self._counters < len(instructions)).any():
            is_warp_together = np.repeat(np.ptp(self._counters.reshape(-1, WARP), axis=1) == 0, WARP)
            can_go_on = is_running & (is_warp_together | ~needs_warp[self._counters])
            assert can_go_on.any(), "the threads of a warp wait at different places"
            counter = self._counters[can_go_on].min()
            self._threads = np.flatnonzero(can_go_on & (self._counters == counter))
            self._counters[self._threads] += 1
            with np.errstate(all="ignore"):
                self._carry_out(instructions[counter])

    def _carry_out(self, instruction: Instruction) -> None:
        if guard := instruction.guard:
            self._threads = self._threads[self._read(guard.removeprefix("!"), "pred") ^ guard.startswith("!")]
        assert not {"approx", "ftz", "full", "hi", "sat"}.intersection(instruction.modifiers), instruction
        if not len(self._threads):
            return
        if instruction.opcode in ELEMENTWISE:
            result = self._elementwise(instruction)
        else:
            result = getattr(self, f"_{instruction.opcode}")(instruction)
        if result is not None:
            self._write(instruction.operands[0], result)

    # ---- operands

    def _read(self, operand: str, type_name: str) -> np.ndarray:
        kind, names = numpy_type(type_name), _names_in(operand)
        if len(names) > 1:
            parts = [self._read(name, f"b{8 * kind.itemsize // len(names)}") for name in names]
            return np.column_stack(parts).view(kind).ravel()
        if names[0].startswith("%"):
            bits = self._registers[names[0]][self._threads]
        else:
            constant = 0 if names[0] == "global_smem" else int(re.sub("^0f", "0x", names[0]).removesuffix("U"), 0)
            bits = np.full(len(self._threads), constant % 2**64, np.uint64)
        if type_name == "pred":
            return bits % 2 == 1
        return bits.astype(f"uint{8 * kind.itemsize}").view(kind)

    def _sources(self, instruction: Instruction, *type_names: str) -> list[np.ndarray]:
        """Read the operands after the first. Those without a type here have that of the instruction."""
        sources = instruction.operands[1:]
        all_types = [*type_names, *[instruction.type] * len(sources)]
        return [self._read(source, type_name) for source, type_name in zip(sources, all_types, strict=False)]

    def _write(self, operand: str, values: np.ndarray) -> None:
        names = _names_in(operand)
        if len(names) > 1:
            parts = _bits_of(values).view(f"uint{8 * values.itemsize // len(names)}").reshape(-1, len(names))
            for name, part in zip(names, parts.T, strict=True):
                self._write(name, part)
        else:
            self._registers[names[0]][self._threads] = _bits_of(values) if values.dtype.kind == "f" else values

    # ---- control

    def _bar(self, instruction: Instruction) -> None:
        """The warp is together already."""

    def _bra(self, instruction: Instruction) -> None:
        self._counters[self._threads] = self._program.labels[instruction.operands[0]]

    def _ret(self, instruction: Instruction) -> None:
        self._counters[self._threads] = len(self._program.instructions)

    # ---- memory

    def _place(self, instruction: Instruction, operand: str) -> tuple[Memory, np.ndarray]:
        base, _, offset = operand.strip("[]").partition("+")
        if any(modifier.startswith("shared") for modifier in instruction.modifiers):
            addresses = self._read(base, "s32") + int(offset or 0)
            assert ((addresses >= 0) & (addresses < SHARED_BYTES)).all(), "an access is outside of the shared memory"
            return self._shared, self._threads // WARP * SHARED_BYTES + addresses
        return self._global, self._read(base, "s64") + int(offset or 0)

    def _ld(self, instruction: Instruction) -> None:
        target, source = instruction.operands[:2]
        if "param" in instruction.modifiers:
            self._write(target, self._parameter(int(source.strip("[]").rpartition("_")[2])))
            return
        (memory, addresses), kind = self._place(instruction, source), numpy_type(instruction.type)
        columns = memory.read(addresses, len(_names_in(target)) * kind.itemsize).view(kind).T
        for name, column in zip(_names_in(target), columns, strict=True):
            self._write(name, column)

    def _parameter(self, number: int) -> np.ndarray:
        argument = self._arguments[number]
        if isinstance(argument, float):
            return np.full(len(self._threads), argument, np.float32)
        return np.full(len(self._threads), argument.data_ptr() if isinstance(argument, Tensor) else argument)

    def _st(self, instruction: Instruction) -> None:
        memory, addresses = self._place(instruction, instruction.operands[0])
        columns = [self._read(name, instruction.type) for name in _names_in(instruction.operands[1])]
        memory.write(addresses, np.column_stack(columns).view(np.uint8))

    # ---- within a warp

    def _shfl(self, instruction: Instruction) -> np.ndarray:
        values, lanes, last_lane, _ = self._sources(instruction)
        assert (last_lane == WARP - 1).all(), instruction
        own = self._threads % WARP
        lanes = {"idx": lanes, "bfly": lanes ^ own}[instruction.modifiers[1]] % WARP
        return np.take_along_axis(values.reshape(-1, WARP), lanes.reshape(-1, WARP).astype(int), 1).ravel()

    def _redux(self, instruction: Instruction) -> np.ndarray:
        warps = self._sources(instruction)[0].reshape(-1, WARP)
        return np.repeat(ELEMENTWISE[instruction.modifiers[1]].reduce(warps, axis=1, dtype=warps.dtype), WARP)

    # ---- arithmetic

    def _elementwise(self, instruction: Instruction) -> np.ndarray:
        operation, type_name = ELEMENTWISE[instruction.opcode], instruction.type
        if type_name.startswith("f") and instruction.opcode in ("add", "sub", "mul", "mad"):
            assert "rn" in instruction.modifiers, f"the assembler may fuse {instruction}"
        if type_name == "f32x2":
            pairs = [pair.view(np.float32) for pair in self._sources(instruction, "b64", "b64")]
            return operation(*pairs).view(np.uint64)
        if "wide" in instruction.modifiers:
            wide = f"{type_name[0]}{2 * int(type_name[1:])}"
            sources = self._sources(instruction, type_name, type_name, wide)
            return operation(*(source.astype(numpy_type(wide)) for source in sources))
        return operation(*self._sources(instruction))

    def _div(self, instruction: Instruction) -> np.ndarray:
        dividend, divisor = self._sources(instruction)
        if instruction.type.startswith("f"):
            return dividend / divisor
        return (dividend - np.fmod(dividend, divisor)) // divisor

    def _rem(self, instruction: Instruction) -> np.ndarray:
        return np.fmod(*self._sources(instruction))

    def _cvt(self, instruction: Instruction) -> np.ndarray:
        (values,), kind = self._sources(instruction), numpy_type(instruction.modifiers[-2])
        if values.dtype.kind == "f":
            assert "rzi" in instruction.modifiers, instruction
            values = np.nan_to_num(values.astype(float)).clip(np.iinfo(kind).min, np.iinfo(kind).max)
        return values.astype(kind)

    def _setp(self, instruction: Instruction) -> np.ndarray:
        (first, second), comparison = self._sources(instruction), instruction.modifiers[0]
        has_nan = np.isnan(first) | np.isnan(second)
        if comparison in ("nan", "num"):
            return has_nan ^ (comparison == "num")
        return np.where(has_nan, comparison.endswith("u"), COMPARISONS[comparison[:2]](first, second))

    def _selp(self, instruction: Instruction) -> np.ndarray:
        if_true, if_false, condition = self._sources(instruction, instruction.type, instruction.type, "pred")
        return np.where(condition, if_true, if_false)

    # ---- bits. NumPy, like PTX, shifts all bits out if the distance is too long

    def _shl(self, instruction: Instruction) -> np.ndarray:
        values, distance = self._sources(instruction, instruction.type, "u32")
        return values << distance.clip(max=64).astype(values.dtype)

    def _shr(self, instruction: Instruction) -> np.ndarray:
        values, distance = self._sources(instruction, instruction.type, "u32")
        return values >> distance.clip(max=64).astype(values.dtype)

    def _shf(self, instruction: Instruction) -> np.ndarray:
        assert "wrap" in instruction.modifiers, instruction
        low, high, distance = (source.astype(np.uint64) for source in self._sources(instruction))
        to_right = 32 - distance % 32 if "l" in instruction.modifiers else distance % 32
        return ((high << 32 | low) >> to_right).astype(np.uint32)

    def _bfe(self, instruction: Instruction) -> np.ndarray:
        values, start, length = self._sources(instruction)
        width = 8 * values.itemsize
        return values << (width - start - length) >> (width - length)

    def _bfi(self, instruction: Instruction) -> np.ndarray:
        field, values, start, length = self._sources(instruction)
        mask = ((np.ones_like(length) << length) - 1) << start
        return values & ~mask | field << start & mask

    def _prmt(self, instruction: Instruction) -> np.ndarray:
        assert instruction.modifiers == ["b32"], instruction
        low, high, selector = self._sources(instruction)
        nibbles = selector[:, None] >> np.arange(0, 16, 4) & 15
        chosen = np.take_along_axis(np.column_stack([low, high]).view(np.int8), nibbles % 8, 1)
        return np.where(nibbles >= 8, chosen >> 7, chosen).view(np.uint32).ravel()
