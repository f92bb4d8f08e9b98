"""The code that the benchmarks share. Importing it also makes tests/harness.py importable as `harness`."""

import pathlib
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests"))
