"""What pyproject.toml says about the files of the package."""

from pathlib import Path

from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager

ROOT = Path(__file__).parents[2]


def test_the_wheel_has_both_licenses():
    files = ProjectMetadata(str(ROOT), PluginManager()).core.license_files
    assert sorted(Path(file).name for file in files) == ["LICENSE", "uPlot-LICENSE"]
