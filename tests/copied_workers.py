"""In the programs of ``forked.python("copied_workers")``, the workers of real runs import nothing anew either.

They are no descendants of the program, and do not get its choice of cores.
"""

import multiprocessing
import sys

multiprocessing.set_executable(sys.executable)
