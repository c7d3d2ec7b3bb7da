"""The GPUs that can be named: their data sheets, and how much of that training reaches.

The rates are those of NVIDIA's data sheets, without sparsity, and with sums in float32.
"""

from dataclasses import dataclass, replace

from manyhands.tasks.cost import ForwardWork

GIB = 2**30


@dataclass(frozen=True, kw_only=True)
class Efficiency:
    """What training reaches on a kind of GPU. ``benchmarks/gpu_runs.py`` fits these constants to published runs."""

    products: float
    """share of the peak rate in products of large matrices"""
    attention: float
    """share of the peak rate in fused attention"""
    memory: float
    """share of the bandwidth of the memory"""
    call_seconds: float
    """processor time to start a collective operation between two layers"""
    copy_rate: float
    """bytes/s at which a collective operation would go over infinitely fast links within a host"""
    network_rate: float
    """the same between two hosts; each doubling of the hosts adds that time again"""
    hop_seconds: float
    """of each step of a collective operation between hosts, without the latency of the network"""


AMPERE = Efficiency(
    products=0.813,
    attention=0.283,
    memory=0.86,
    call_seconds=415e-6,
    copy_rate=1300e9,
    network_rate=297e9,
    hop_seconds=29e-6,
)
HOPPER = Efficiency(
    products=0.683,
    attention=0.22,
    memory=0.722,
    call_seconds=415e-6,
    copy_rate=1300e9,
    network_rate=235e9,
    hop_seconds=50e-6,
)
GEFORCE = replace(AMPERE, products=1.0, attention=0.7, memory=0.93)
"""these cards sum in float32 at half the rate of their tensor cores, and run above their nominal clock rate"""
LIMITED = replace(AMPERE, products=0.6)
"""an assumption for cards of 300 to 350 W whose tensor cores would need more power than that"""
THROTTLED = replace(AMPERE, products=0.5, attention=0.2)
"""an assumption for cards of about 70 W, which cannot hold the clock rate of their data sheet"""

DEPTHWISE = 0.045
"""share of the peak rate of float32 in depthwise convolutions, which use no tensor cores in any precision"""
WINOGRAD = 2.25
"""how many times fewer products a 3×3 convolution needs with F(2×2, 3×3) (Lavin and Gray 2016); cuDNN uses this
method in float32, but not on tensor cores"""
LAG = 0.01
"""share by which each doubling of the GPUs slows their computing: they share processors and power, NCCL's kernels take
some of their cores, and all wait for the slowest"""
LAUNCH_SECONDS = 30e-6
"""processor time of eager PyTorch for a function that starts kernels; an assumption"""
PAYLOAD = 0.95
"""share of the bytes on a link that are not headers"""
USABLE = 0.96
"""share of a GPU's memory for tensors; the rest is for CUDA, NCCL and gaps between tensors"""
UNCHECKED = 1.4
"""the factor by which a time may be wrong unless published runs show a smaller one"""


@dataclass(frozen=True, kw_only=True)
class Gpu:
    """A kind of GPU."""

    title: str
    memory: float
    """bytes"""
    peak: float
    """operations per second with numbers of 16 bits"""
    peak_float32: float
    """without TF32"""
    bandwidth: float
    """of its memory (bytes/s)"""
    link: str
    """the rate to the other GPUs of its host, in each direction"""
    link_name: str
    efficiency: Efficiency
    checked: str = ""
    """the published runs with which its predictions were compared, if any"""
    error: float = UNCHECKED
    """the factor by which its time to compute may be wrong, mostly because programs differ"""
    bfloat16: bool = True
    """whether it computes in bfloat16; otherwise mixed precision means float16"""
    itemsize: int = 2
    """bytes of the numbers with which it computes"""

    def as_products(self, work: ForwardWork) -> float:
        """The operations of large products of matrices that take as long as the arithmetic of this work."""
        shares = self.efficiency
        saved = work.small_filters * (1 - 1 / WINOGRAD) if self.peak == self.peak_float32 else 0.0
        others = work.attention / shares.attention + work.depthwise * self.peak / (DEPTHWISE * self.peak_float32)
        return work.products - work.depthwise - saved + others * shares.products


_MANY, _FEW = "many published runs", "a few published runs"
_PCIE_3, _PCIE_4, _PCIE_5 = "6GB/s", "12GB/s", "24GB/s"
"""16 lanes; these cards send through the host's memory, which halves their rate"""

GPUS = {
    "a100": Gpu(
        title="A100 80 GB",
        memory=80 * GIB,
        peak=312e12,
        peak_float32=19.5e12,
        bandwidth=2039e9,
        link="300GB/s",
        link_name="NVLink",
        efficiency=AMPERE,
        checked=_MANY,
        error=1.35,
    ),
    "a100-40gb": Gpu(
        title="A100 40 GB",
        memory=40 * GIB,
        peak=312e12,
        peak_float32=19.5e12,
        bandwidth=1555e9,
        link="300GB/s",
        link_name="NVLink",
        efficiency=AMPERE,
        checked=_MANY,
        error=1.35,
    ),
    "h100": Gpu(
        title="H100",
        memory=80 * GIB,
        peak=989e12,
        peak_float32=67e12,
        bandwidth=3350e9,
        link="450GB/s",
        link_name="NVLink",
        efficiency=HOPPER,
        checked=_MANY,
    ),
    "h200": Gpu(
        title="H200",
        memory=140 * GIB,
        peak=989e12,
        peak_float32=67e12,
        bandwidth=4800e9,
        link="450GB/s",
        link_name="NVLink",
        efficiency=HOPPER,
    ),
    "v100": Gpu(
        title="V100 32 GB",
        memory=32 * GIB,
        peak=125e12,
        peak_float32=15.7e12,
        bandwidth=900e9,
        link="150GB/s",
        link_name="NVLink",
        efficiency=AMPERE,
        checked=_FEW,
        bfloat16=False,
    ),
    "t4": Gpu(
        title="T4",
        memory=15 * GIB,
        peak=65e12,
        peak_float32=8.1e12,
        bandwidth=320e9,
        link=_PCIE_3,
        link_name="PCIe 3",
        efficiency=THROTTLED,
        bfloat16=False,
    ),
    "l4": Gpu(
        title="L4",
        memory=22.5 * GIB,
        peak=121e12,
        peak_float32=30.3e12,
        bandwidth=300e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=THROTTLED,
    ),
    "rtx3090": Gpu(
        title="RTX 3090",
        memory=24 * GIB,
        peak=71e12,
        peak_float32=35.6e12,
        bandwidth=936e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=GEFORCE,
        checked=_FEW,
    ),
    "rtx4090": Gpu(
        title="RTX 4090",
        memory=24 * GIB,
        peak=165e12,
        peak_float32=82.6e12,
        bandwidth=1008e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=GEFORCE,
        checked=_FEW,
    ),
    "a10g": Gpu(
        title="A10G",
        memory=22.5 * GIB,
        peak=70e12,
        peak_float32=35e12,
        bandwidth=600e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=GEFORCE,
    ),
    "l40s": Gpu(
        title="L40S",
        memory=45 * GIB,
        peak=362e12,
        peak_float32=91.6e12,
        bandwidth=864e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=LIMITED,
    ),
    "a6000": Gpu(
        title="RTX A6000",
        memory=48 * GIB,
        peak=155e12,
        peak_float32=38.7e12,
        bandwidth=768e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=AMPERE,
        checked=_FEW,
    ),
    "a100-pcie": Gpu(
        title="A100 80 GB PCIe",
        memory=80 * GIB,
        peak=312e12,
        peak_float32=19.5e12,
        bandwidth=1935e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=AMPERE,
        checked=_FEW,
    ),
    "a100-40gb-pcie": Gpu(
        title="A100 40 GB PCIe",
        memory=40 * GIB,
        peak=312e12,
        peak_float32=19.5e12,
        bandwidth=1555e9,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=AMPERE,
        checked=_FEW,
    ),
    "h100-pcie": Gpu(
        title="H100 PCIe",
        memory=80 * GIB,
        peak=756e12,
        peak_float32=51.2e12,
        bandwidth=2000e9,
        link=_PCIE_5,
        link_name="PCIe 5",
        efficiency=LIMITED,
        checked=_FEW,
    ),
    "v100-pcie": Gpu(
        title="V100 32 GB PCIe",
        memory=32 * GIB,
        peak=112e12,
        peak_float32=14e12,
        bandwidth=900e9,
        link=_PCIE_3,
        link_name="PCIe 3",
        efficiency=AMPERE,
        bfloat16=False,
    ),
}
GPUS["v100-16gb"] = replace(GPUS["v100"], title="V100 16 GB", memory=16 * GIB)
_GEFORCE_CARDS = {
    "3060": (12, 12.7e12, 360e9),
    "3060 Ti": (8, 16.2e12, 448e9),
    "3070": (8, 20.3e12, 448e9),
    "3070 Ti": (8, 21.7e12, 608e9),
    "3080": (10, 29.8e12, 760e9),
    "3080 Ti": (12, 34.1e12, 912e9),
    "3090 Ti": (24, 40.0e12, 1008e9),
    "4060": (8, 15.1e12, 272e9),
    "4060 Ti": (8, 22.1e12, 288e9),
    "4060 Ti 16GB": (16, 22.1e12, 288e9),
    "4070": (12, 29.1e12, 504e9),
    "4070 Super": (12, 35.5e12, 504e9),
    "4070 Ti": (12, 40.1e12, 504e9),
    "4070 Ti Super": (16, 44.1e12, 672e9),
    "4080": (16, 48.7e12, 717e9),
    "4080 Super": (16, 52.2e12, 736e9),
    "5060 Ti": (8, 23.7e12, 448e9),
    "5060 Ti 16GB": (16, 23.7e12, 448e9),
    "5070": (12, 30.9e12, 672e9),
    "5070 Ti": (16, 43.9e12, 896e9),
    "5080": (16, 56.3e12, 960e9),
    "5090": (32, 104.8e12, 1792e9),
}
"""GiB, `Gpu.peak_float32` and `Gpu.bandwidth` of desktop cards. With 16 bits, all compute twice as fast."""
GPUS |= {
    f"rtx{number.lower().replace(' ', '-')}": Gpu(
        title=f"RTX {number}",
        memory=gibibytes * GIB,
        peak=2 * peak_float32,
        peak_float32=peak_float32,
        bandwidth=bandwidth,
        link=_PCIE_4,
        link_name="PCIe 4",
        efficiency=GEFORCE,
    )
    for number, (gibibytes, peak_float32, bandwidth) in _GEFORCE_CARDS.items()
}
_ALSO = {
    "a10080gb": "a100",
    "a10080gbpcie": "a100-pcie",
    "h10080gb": "h100",
    "v10032gb": "v100",
    "rtx306012gb": "rtx3060",
    "rtxa6000": "a6000",
}


def gpu_named(text: str) -> str | None:
    """The key in `GPUS` for a name such as ``A100-40GB``, ``a100_40gb`` or ``RTX 4090``; None if there is none."""
    plain = "".join(filter(str.isalnum, text.lower()))
    known = {name.replace("-", ""): name for name in GPUS} | _ALSO
    return known.get(plain) or known.get(f"rtx{plain}")
