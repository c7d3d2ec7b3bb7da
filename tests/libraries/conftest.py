"""Programs with the real objects of torchvision, timm and transformers. ``.ci/libraries`` makes their environment."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "ordinary"))
