"""Makes the package `composed` importable here, as it is for the workers."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
