import json
from pathlib import Path
from typing import Any

import pytest

from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.updates.compression import COMPRESSIONS, CompressionUse
from manyhands.utils.errors import UserError

NOMINAL = DeviceProfile.load("nominal")


def written(folder: Path, **changes: Any) -> str:
    """The path of a profile like the nominal one but for these changes; None takes a field away."""
    content = {
        "name": "laptop",
        "description": "a test",
        "source": "this file",
        "flops_per_second": 2e9,
        "overhead_seconds": 0,
        "memory_bytes_per_second": 5_000_000_000,
        "backward_to_forward": 3,
    } | changes
    path = folder / "laptop.json"
    path.write_text(json.dumps({key: value for key, value in content.items() if value is not None}))
    return str(path)


def test_the_shipped_profile_is_the_nominal_core_and_says_so() -> None:
    assert NOMINAL.name == "nominal"
    assert (NOMINAL.flops_per_second, NOMINAL.overhead_seconds) == (3e10, 5e-4)
    assert (NOMINAL.memory_bytes_per_second, NOMINAL.backward_to_forward) == (1e10, 2.0)
    assert "not measured" in NOMINAL.description


def test_a_step_takes_overhead_and_three_forward_passes() -> None:
    assert NOMINAL.step_ns(1e6, 32) == 500_000 + 3_200_000
    assert NOMINAL.step_ns(1e6, 0) == 500_000


def test_vector_work_goes_at_the_speed_of_memory() -> None:
    assert NOMINAL.vector_ns(10_000) == 1_000
    assert NOMINAL.vector_ns(0) == 0


def test_a_users_profile_is_read_from_its_path(tmp_path: Path) -> None:
    profile = DeviceProfile.load(written(tmp_path))
    assert profile.name == "laptop"
    assert profile.step_ns(1e9, 1) == 2_000_000_000  # a backward pass of three forward ones
    assert DeviceProfile.load(written(tmp_path, backward_to_forward=None)).backward_to_forward == 2.0


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"flops_per_second": None}, "the profile needs flops_per_second"),
        ({"source": None}, "the profile needs source"),
        ({"gpus": 2}, "the profile has the unknown field 'gpus': it takes backend, "),
        ({"flops_per_second": 0}, "flops_per_second must be above 0, not 0"),
        ({"flops_per_second": -1.5}, "flops_per_second must be above 0, not -1.5"),
        ({"overhead_seconds": -1}, "overhead_seconds must be at least 0, not -1"),
        ({"memory_bytes_per_second": float("inf")}, "memory_bytes_per_second must be above 0 and finite, not inf"),
        ({"backward_to_forward": float("nan")}, "backward_to_forward must be at least 0, not nan"),
        ({"flops_per_second": "fast"}, "flops_per_second in the profile must be a number, not 'fast'"),
        ({"flops_per_second": True}, "flops_per_second in the profile must be a number, not True"),
        ({"name": 7}, "name in the profile must be text, not 7"),
    ],
)
def test_a_profile_with_wrong_fields_is_refused(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    path = written(tmp_path, **changes)
    with pytest.raises(UserError) as refusal:
        DeviceProfile.load(path)
    assert f"device profile '{path}': {message}" in str(refusal.value)


@pytest.mark.parametrize("content", [b"", b"{", b'{"name": ', b"\xff\xfe\x00", b"[" * 100_000])
def test_a_damaged_profile_is_refused(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "damaged.json"
    path.write_bytes(content)
    with pytest.raises(UserError, match=r"damaged\.json is damaged(: it must hold one JSON object| or in an unknown)"):
        DeviceProfile.load(str(path))


def test_a_profile_that_is_no_object_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "list.json"
    path.write_text("[1, 2]")
    with pytest.raises(UserError, match="it must hold one JSON object"):
        DeviceProfile.load(str(path))


def test_a_profile_that_is_not_there_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"profile 'abacus': choose from nominal, a100, .*, or name a \.json file"):
        DeviceProfile.load("abacus")
    with pytest.raises(UserError, match=r"none\.json is missing"):
        DeviceProfile.load(str(tmp_path / "none.json"))
    (tmp_path / "folder.json").mkdir()
    with pytest.raises(UserError, match=r"cannot read .*folder\.json: it is a folder"):
        DeviceProfile.load(str(tmp_path / "folder.json"))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"backend": {"send": 1}},
            "backend in the profile has the unknown field 'send': it takes coll",
        ),
        ({"backend": {"send_seconds": -1}}, "backend.send_seconds must be at least 0, not -1"),
        ({"backend": {"efficiency": 0}}, "backend.efficiency must be above 0, not 0"),
        ({"backend": {"rendezvous": 1}}, "rendezvous in backend in the profile must be true or false, not 1"),
        ({"backend": []}, "backend in the profile must be an object, not []"),
        ({"overlap_slowdown": 0}, "overlap_slowdown must be above 0, not 0"),
        ({"hardware": "fast"}, "hardware in the profile must be an object, not 'fast'"),
        ({"task": None, "network": 3}, "network in the profile must be an object, not 3"),
    ],
)
def test_what_calibration_adds_is_checked_too(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError) as refusal:
        DeviceProfile.load(written(tmp_path, **changes))
    assert message in str(refusal.value)


def test_a_profile_comes_back_from_its_own_json(tmp_path: Path) -> None:
    profile = DeviceProfile.load(
        written(tmp_path, task="mnist/lenet5", backend={"send_seconds": 1e-4, "rendezvous": True}, overlap_slowdown=1.2)
    )
    path = tmp_path / "again.json"
    path.write_text(json.dumps(profile.to_json()))
    assert DeviceProfile.load(str(path)) == profile
    assert profile.backend.send_seconds == 1e-4


def test_the_digest_tells_any_difference(tmp_path: Path) -> None:
    first = DeviceProfile.load(written(tmp_path))
    other = DeviceProfile.load(written(tmp_path, backend={"latency_seconds": 1e-9}))
    assert first.digest == DeviceProfile.load(written(tmp_path)).digest
    assert first.digest != other.digest
    assert len(first.digest) == 12


def test_scaling_makes_everything_take_so_many_times_as_long(tmp_path: Path) -> None:
    backend = {"send_seconds": 1e-3, "latency_seconds": 1e-3, "collective_seconds": 2e-3, "efficiency": 0.9}
    profile = DeviceProfile.load(written(tmp_path, overhead_seconds=1e-3, backend=backend))
    slower = profile.scaled(compute=2.0, link=3.0)
    assert slower.step_ns(1e6, 8) == 2 * profile.step_ns(1e6, 8)
    assert slower.vector_ns(10**6) == 2 * profile.vector_ns(10**6)
    assert slower.backend.send_seconds == pytest.approx(3e-3)
    assert slower.backend.efficiency == pytest.approx(0.3)
    assert profile.scaled() == profile


def test_the_shipped_profile_knows_how_long_every_compression_takes() -> None:
    assert NOMINAL.compression.keys() == COMPRESSIONS.keys() - {"none", "eden"}
    assert NOMINAL.compression_ns("eden", CompressionUse("add", 10**6)) == NOMINAL.compression_ns(
        "e3m0", CompressionUse("add", 10**6)
    )
    for name in NOMINAL.compression:
        short, long = (NOMINAL.compression_ns(name, CompressionUse("mean", size)) for size in (60_000, 11_000_000))
        assert 10_000 < short < long / 20


def test_between_the_measured_lengths_time_is_linear_and_it_is_constant_below() -> None:
    start, end = NOMINAL.compression["qsgd"]["add"][2:4]
    assert NOMINAL.compression_ns("qsgd", CompressionUse("add", 550_000)) == pytest.approx(
        (start + end) / 2 * 1e9, rel=1e-3
    )
    assert NOMINAL.compression_ns("qsgd", CompressionUse("add", 100_000)) == pytest.approx(start * 1e9, rel=1e-3)
    assert NOMINAL.compression_ns("qsgd", CompressionUse("add", 10)) == pytest.approx(
        NOMINAL.compression["qsgd"]["add"][0] * 1e9
    )
    assert NOMINAL.compression_ns("new", CompressionUse("add", 10)) == NOMINAL.compression_ns(
        "qsgd", CompressionUse("add", 10)
    )


def test_a_profile_from_before_compression_was_measured_has_the_shipped_times(tmp_path: Path) -> None:
    profile = DeviceProfile.load(written(tmp_path))
    assert profile.compression.keys() >= {"sign", "top-k"}
    use = CompressionUse("compress", 10**6)
    assert profile.scaled(compute=2.0).compression_ns("sign", use) == 2 * profile.compression_ns("sign", use)


@pytest.mark.parametrize("damage", [{}, {"encode": 3}, {"encode": [1, 2]}, {"encode": [-1] * 5}, {"encode": ["a"] * 5}])
def test_damaged_times_of_compression_are_refused(tmp_path: Path, damage: dict[str, Any]) -> None:
    times = NOMINAL.compression | {"sign": damage}
    with pytest.raises(UserError, match=r"compression\.sign\.encode must be 5 numbers, each zero or positive"):
        DeviceProfile.load(written(tmp_path, compression=times))


def test_a_gpu_compresses_long_vectors_faster_than_a_core() -> None:
    gpu, core = DeviceProfile.load("a100"), DeviceProfile.load("nominal")
    assert gpu.compression.keys() == core.compression.keys()
    assert gpu.compression["e3m0"]["compress"][-1] < core.compression["e3m0"]["compress"][-1] / 10
