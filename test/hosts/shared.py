"""Makes the modules of test/kubernetes and test/vm importable. Both have a `machine`: that of the first is used."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent

sys.dont_write_bytecode = True
sys.path += [str(HERE.parent / "kubernetes"), str(HERE.parent / "vm")]
