"""Programs with the real objects of torchvision, timm and transformers. ``.ci/run full tests`` installs them."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "ordinary"))
