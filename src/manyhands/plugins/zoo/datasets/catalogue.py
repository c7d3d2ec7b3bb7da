"""The datasets that manyhands knows, by name: what each one holds, and where its files come from.

To add a dataset, add a `Card` to `CARDS`. If its files have a new format, also add a reader in ``formats.py``.
"""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class File:
    """One published file."""

    path: str
    """relative to the data folder, e.g. ``mnist/train-images-idx3-ubyte.gz``"""
    size: int
    """bytes on disk"""
    md5: str | None
    """checksum; None if the publisher states none"""
    contents: tuple[str, ...] = ()
    """accepted SHA-1 checksums of its numbers, without compression or header; they identify a copy in any format"""

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]


@dataclass(frozen=True)
class RemoteFile:
    """A file on a server."""

    mirror: str
    file: File

    @property
    def url(self) -> str:
        return self.mirror + self.file.name


@dataclass(frozen=True, kw_only=True)
class Card:
    """A dataset of labelled images, or of texts: its content, source and licence."""

    name: str
    title: str
    classes: tuple[str, ...]
    input_shape: tuple[int, ...]
    """(channels, height, width) of an image, whose pixels are uint8; (characters,) of a text"""
    train_size: int
    test_size: int
    mean: tuple[float, ...] = ()
    """per channel, of the training pixels scaled to 0 to 1"""
    std: tuple[float, ...] = ()
    crop_padding: int = 0
    """pixels of zeros around an image before the random crop of the usual augmentation"""
    flip: bool = False
    """whether an image that is mirrored left to right stays in its class"""
    source: str
    licence: str
    citation: str
    format: str
    """of the files: idx, cifar10, cifar100 or text; or sums, which have none"""
    train_files: tuple[File, ...] = ()
    """in the order in which the reader takes them"""
    test_files: tuple[File, ...] = ()
    mirrors: tuple[str, ...] = ()
    """official addresses to fetch the files from, tried in order; empty if the files are part of this package"""
    archive: File | None = None
    """the tar file that contains the files, if they are not published one by one"""
    faster_archive: RemoteFile | None = None
    """the same samples in the same order, on an independent server that is tried first"""

    @property
    def files(self) -> tuple[File, ...]:
        return self.train_files + self.test_files

    @property
    def embedded(self) -> bool:
        """Whether the files are part of this package."""
        return not self.mirrors

    def sources(self, file: File) -> list[RemoteFile]:
        """Where to download one of the files, or the archive; the best comes first."""
        official = [RemoteFile(mirror, file) for mirror in self.mirrors]
        return [self.faster_archive, *official] if self.faster_archive else official

    def shape_of(self, file: File) -> tuple[int, ...]:
        """The shape of the numbers in one of the files: records, images or labels. Their count is given as -1."""
        if self.format != "idx":
            return (-1, sum(batch.size for batch in self.test_files) // self.test_size)
        if file in (self.train_files[0], self.test_files[0]):
            return (-1, *self.input_shape[1:])
        return (-1,)


_TORONTO = "https://www.cs.toronto.edu/~kriz/"
_OF_CIFAR = ("https://cave.cs.toronto.edu/kriz/", _TORONTO)
"""the second redirects to the first"""
_OF_KERAS = "https://storage.googleapis.com/tensorflow/tf-keras-datasets/"
_KRIZHEVSKY = "A. Krizhevsky, Learning Multiple Layers of Features from Tiny Images, University of Toronto, 2009"
_CIFAR100 = tuple(
    """
    apple aquarium_fish baby bear beaver bed bee beetle bicycle bottle bowl boy bridge bus butterfly camel
    can castle caterpillar cattle chair chimpanzee clock cloud cockroach couch crab crocodile cup dinosaur
    dolphin elephant flatfish forest fox girl hamster house kangaroo keyboard lamp lawn_mower leopard lion
    lizard lobster man maple_tree motorcycle mountain mouse mushroom oak_tree orange orchid otter palm_tree
    pear pickup_truck pine_tree plain plate poppy porcupine possum rabbit raccoon ray road rocket rose sea
    seal shark shrew skunk skyscraper snail snake spider squirrel streetcar sunflower sweet_pepper table
    tank telephone television tiger tractor train trout tulip turtle wardrobe whale willow_tree wolf woman
    worm
    """.split()  # noqa: SIM905
)
_MNIST = Card(
    name="mnist",
    title="MNIST handwritten digits",
    classes=tuple("0123456789"),
    input_shape=(1, 28, 28),
    train_size=60_000,
    test_size=10_000,
    mean=(0.1307,),
    std=(0.3081,),
    crop_padding=2,
    flip=False,
    source="http://yann.lecun.com/exdb/mnist/",
    licence="CC BY-SA 3.0",
    citation="Y. LeCun, L. Bottou, Y. Bengio, P. Haffner, Gradient-Based Learning Applied to Document "
    "Recognition, Proceedings of the IEEE 86(11), 1998",
    format="idx",
    train_files=(
        File(
            "mnist/train-images-idx3-ubyte.gz",
            9_912_422,
            "f68b3c2dcbeaaa9fbdd348bbdeb94873",
            ("947fbccb841958f5f4ad314338a75ca7014d67cb",),
        ),
        File(
            "mnist/train-labels-idx1-ubyte.gz",
            28_881,
            "d53e105ee54ea40749a09fcbcd1e9432",
            ("49608e9800ae06810f9c65fd454cdbd1e1986293",),
        ),
    ),
    test_files=(
        File(
            "mnist/t10k-images-idx3-ubyte.gz",
            1_648_877,
            "9fb629c4189551a2d022fa330f9573f3",
            ("f569c48c14f1c41afc731847222c86900eaeb661",),
        ),
        File(
            "mnist/t10k-labels-idx1-ubyte.gz",
            4_542,
            "ec29112dd5afa0611ce80d1b7f02629c",
            ("d062bdf8484a78d32726ceed568cc5936b6d7d54",),
        ),
    ),
    mirrors=(
        "https://ossci-datasets.s3.amazonaws.com/mnist/",
        "https://storage.googleapis.com/cvdf-datasets/mnist/",
    ),
)

CARDS = {
    card.name: card
    for card in (
        replace(
            _MNIST,
            name="mnist-mini",
            title="MNIST mini: the first 6,000 + 1,000 images of MNIST",
            train_size=6_000,
            test_size=1_000,
            train_files=(
                File("mnist-mini/train-images-idx3-ubyte.gz", 969_511, "89985a04efd29c5d5c824aa0a965cf6e"),
                File("mnist-mini/train-labels-idx1-ubyte.gz", 3_027, "3f9a7010f4c0eb2c758dd00a4e01c80d"),
            ),
            test_files=(
                File("mnist-mini/t10k-images-idx3-ubyte.gz", 155_853, "7d1e65ac28cc2a8baaffb01bb3a4def6"),
                File("mnist-mini/t10k-labels-idx1-ubyte.gz", 526, "94eb77d0b7794d8a79b66cda22f8c7aa"),
            ),
            mirrors=(),
        ),
        _MNIST,
        Card(
            name="fashion-mnist",
            title="Fashion-MNIST articles of clothing",
            classes=(
                "T-shirt/top",
                "Trouser",
                "Pullover",
                "Dress",
                "Coat",
                "Sandal",
                "Shirt",
                "Sneaker",
                "Bag",
                "Ankle boot",
            ),
            input_shape=(1, 28, 28),
            train_size=60_000,
            test_size=10_000,
            mean=(0.2860,),
            std=(0.3530,),
            crop_padding=2,
            flip=True,
            source="https://github.com/zalandoresearch/fashion-mnist",
            licence="MIT",
            citation="H. Xiao, K. Rasul, R. Vollgraf, Fashion-MNIST: a Novel Image Dataset for Benchmarking Machine "
            "Learning Algorithms, arXiv:1708.07747, 2017",
            format="idx",
            train_files=(
                File(
                    "fashion-mnist/train-images-idx3-ubyte.gz",
                    26_421_880,
                    "8d4fb7e6c68d591d4c3dfef9ec88bf0d",
                    ("3bfc8accf88edf1a14183e4b0e5838527ded8c0b",),
                ),
                File(
                    "fashion-mnist/train-labels-idx1-ubyte.gz",
                    29_515,
                    "25c81989df183df01b3e8a0aad5dffbe",
                    ("79fc95ee46aa87cd6f38a7ca8a7ebd55687663be",),
                ),
            ),
            test_files=(
                File(
                    "fashion-mnist/t10k-images-idx3-ubyte.gz",
                    4_422_102,
                    "bef4ecab320f06d8554ea6380940ec79",
                    ("11bcb9e2e0165fea51ef88518f74ed63fc12a075",),
                ),
                File(
                    "fashion-mnist/t10k-labels-idx1-ubyte.gz",
                    5_148,
                    "bb300cfdad3c16e7a12a480ee83cd310",
                    ("a6250fb978ff4543cddf9aaa3ecba83bc2a028a5",),
                ),
            ),
            mirrors=(
                "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
                "https://github.com/zalandoresearch/fashion-mnist/raw/master/data/fashion/",
            ),
        ),
        Card(
            name="cifar10",
            title="CIFAR-10 tiny photographs in 10 classes",
            classes=("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck"),
            input_shape=(3, 32, 32),
            train_size=50_000,
            test_size=10_000,
            mean=(0.4914, 0.4822, 0.4465),
            std=(0.2470, 0.2435, 0.2616),
            crop_padding=4,
            flip=True,
            source=_TORONTO + "cifar.html",
            licence="none stated; its authors ask to be cited",
            citation=_KRIZHEVSKY,
            format="cifar10",
            train_files=(
                File(
                    "cifar-10-batches-bin/data_batch_1.bin",
                    30_730_000,
                    "5dd7e06a14cb22eb9f671a540d1b7c25",
                    ("aadd24acce27caa71bf4b10992e9e7b2d74c2540",),
                ),
                File(
                    "cifar-10-batches-bin/data_batch_2.bin",
                    30_730_000,
                    "5ea93a67294ea407fff1d09f752e9692",
                    ("c0ba65cce70568cd57b4e03e9ac8d2a5367c1795",),
                ),
                File(
                    "cifar-10-batches-bin/data_batch_3.bin",
                    30_730_000,
                    "942cd6a4bcdd0dd3c604fbe906cb4421",
                    ("1dd00a74ab1d17a6e7d73e185b69dbf31242f295",),
                ),
                File(
                    "cifar-10-batches-bin/data_batch_4.bin",
                    30_730_000,
                    "ae636b3ba5c66a11e91e8cb52e771fcb",
                    ("aab85764eb3584312d3c7f65fd2fd016e36a258e",),
                ),
                File(
                    "cifar-10-batches-bin/data_batch_5.bin",
                    30_730_000,
                    "53f37980c15c3d472c316c40844f3f0d",
                    ("26e2849e66a845b7f1e4614ae70f4889ae604628",),
                ),
            ),
            test_files=(
                File(
                    "cifar-10-batches-bin/test_batch.bin",
                    30_730_000,
                    "803d5f7f4d78ea53de84dbe85f74fb6d",
                    ("67eb016db431130d61cd03c7ad570b013799c88c",),
                ),
            ),
            mirrors=_OF_CIFAR,
            faster_archive=RemoteFile(
                _OF_KERAS, File("cifar-10-python.tar.gz", 170_498_071, "c58f30108f718f92721af3b95e74349a")
            ),
            archive=File("cifar-10-binary.tar.gz", 170_052_171, "c32a1d4ab5d03f1284b67883e8d87530"),
        ),
        Card(
            name="cifar100",
            title="CIFAR-100 tiny photographs in 100 fine classes",
            classes=_CIFAR100,
            input_shape=(3, 32, 32),
            train_size=50_000,
            test_size=10_000,
            mean=(0.5071, 0.4865, 0.4409),
            std=(0.2673, 0.2564, 0.2762),
            crop_padding=4,
            flip=True,
            source=_TORONTO + "cifar.html",
            licence="none stated; its authors ask to be cited",
            citation=_KRIZHEVSKY,
            format="cifar100",
            # The first checksums are those that MXNet states for the published files. The second belong to the copy
            # that this project tests with, in which up to 123 images have another position within their class.
            train_files=(
                File(
                    "cifar-100-binary/train.bin",
                    153_700_000,
                    None,
                    ("e207cd2e05b73b1393c74c7f5e7bea451d63e08e", "136841cae17cee3e80e45c615cf1132aebd8da54"),
                ),
            ),
            test_files=(
                File(
                    "cifar-100-binary/test.bin",
                    30_740_000,
                    None,
                    ("8fb6623e830365ff53cf14adec797474f5478006", "b171583787fe8b5febcb66a4d391a53b94feecb5"),
                ),
            ),
            mirrors=_OF_CIFAR,
            faster_archive=RemoteFile(
                _OF_KERAS, File("cifar-100-python.tar.gz", 169_001_437, "eb9058c3a382ffc7106e4002c42a8d85")
            ),
            archive=File("cifar-100-binary.tar.gz", 168_513_733, "03b5dce01913d631647c71ecec9e9cb8"),
        ),
    )
}
"""by name, in the order in which they are listed"""

TEXTS = {
    card.name: card
    for card in (
        Card(
            name="shakespeare",
            title="Tiny Shakespeare: plays, character by character",
            classes=tuple("\n !$&',-.3:;?ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"),
            input_shape=(64,),
            train_size=15_685,
            test_size=1_742,
            source="https://github.com/karpathy/char-rnn",
            licence="public domain",
            citation="A. Karpathy, char-rnn, 2015",
            format="text",
            train_files=(File("tiny-shakespeare/input.txt", 1_115_394, "6fb458f1232090904fb40fe944165e91"),),
            mirrors=("https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/",),
        ),
        Card(
            name="addition",
            title="Sums of two numbers below 100, the last digit first",
            classes=tuple("\n+0123456789="),
            input_shape=(8,),
            train_size=9_000,
            test_size=1_000,
            source="made when it is needed",
            licence="none needed",
            citation="",
            format="sums",
        ),
    )
}
"""Texts, for language models. Their classes are the characters that occur."""
