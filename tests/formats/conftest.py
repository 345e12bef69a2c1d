"""The files that the releases have stored."""

import shutil

import pytest
import releases
import stored

from arignote.cli import main


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory):
    """The folder of each release by the name of its archive; do not change them."""
    return {n: stored.unpack(n, tmp_path_factory.mktemp(f"format-{n}")) for n in releases.COMMITS}


@pytest.fixture
def release(unpacked, tmp_path, monkeypatch):
    """release(1, "stopped/bsp") copies that run and the user's files to the current folder."""
    monkeypatch.chdir(tmp_path)

    def copy(version, *runs):
        def others(folder, names):
            inside = [f"{folder}/{name}" for name in names]
            is_runs = folder.endswith(("/stopped", "/finished"))
            return [
                n for n, p in zip(names, inside, strict=True) if is_runs and not p.endswith(runs)
            ]

        shutil.copytree(str(unpacked[version]), tmp_path, ignore=others, dirs_exist_ok=True)

    return copy


@pytest.fixture
def call(capsys):
    """Run a command line in this process: (code, stdout, stderr)."""

    def run(*arguments):
        with pytest.raises(SystemExit) as caught:
            main(list(arguments))
        return caught.value.code, *capsys.readouterr()

    return run
