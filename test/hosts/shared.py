"""Makes the modules of test/kubernetes importable, and those of test/vm as the package `vm`."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent

sys.dont_write_bytecode = True
sys.path += [str(HERE.parent / "kubernetes"), str(HERE.parent)]
