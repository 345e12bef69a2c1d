"""Hosts with different model code stop, unless the difference cannot affect the run."""

import sys
from types import SimpleNamespace

import pytest
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.config.plugins import ClassSource
from arignote.trainer.same_code import compare_code

CODE = """
class Net:
    def f(self):
        a = "x"
        if a:
            a = 1
        return a
"""


@pytest.fixture
def compare(tmp_path, monkeypatch):
    """Compare two hosts that each have a model file, and an imported module at the given path."""

    def run(models, helpers=(), path="helper.py"):
        for host, model in zip("ab", models, strict=True):
            (tmp_path / host).mkdir()
            (tmp_path / host / "net.py").write_bytes(model.encode())
        for host, helper in zip("ab", helpers, strict=False):
            (tmp_path / host / path).parent.mkdir(exist_ok=True)
            (tmp_path / host / path).write_text(helper)

        def work(comm):
            source = ClassSource(tmp_path / "ab"[comm.rank] / "net.py", "Net", "")
            return compare_code(source, comm)

        # The workers are threads that share `sys.modules`, so list the modules of both hosts.
        class Modules:
            def items(self):
                return [
                    ("helper", SimpleNamespace(__file__=str(tmp_path / host / path)))
                    for host in "ab"
                ]

        monkeypatch.setattr(
            sys.modules[compare_code.__module__], "sys", SimpleNamespace(modules=Modules())
        )
        return run_threads(thread_comms(2, hosts=["a", "b"]), work)[0]

    return run


@pytest.mark.parametrize(
    "other",
    [
        "\ufeff" + CODE.replace("\n", "\r\n"),
        "# A comment\n\n" + CODE.replace('"x"', "('x')").replace("    ", "\t"),
        CODE.replace("(self):", '(self):\n        """A docstring."""'),
        CODE + 'if __name__ == "__main__":\n    print(Net())\n',
    ],
)
def test_the_same_program_passes(compare, other):
    assert compare([CODE, other]) == []


@pytest.mark.parametrize(
    ("old", "new"), [("1", "1.0"), ('"x"', '"x "'), ("  return", "      return"), ("a =", "b =")]
)
def test_another_program_stops(compare, old, new):
    with pytest.raises(UserError, match=r"^net\.py on b differs from the copy on a"):
        compare([CODE, CODE.replace(old, new)])


def test_an_imported_module_is_model_code(compare):
    with pytest.raises(UserError, match=r"^helper\.py on b differs"):
        compare([CODE, CODE], [CODE, CODE.replace("1", "2")])


def test_an_installed_module_is_not_compared(compare):
    assert compare([CODE, CODE], [CODE, CODE.replace("1", "2")], "venv/helper.py") == []


def test_a_module_of_paths_may_differ(compare):
    (warning,) = compare([CODE, CODE], ["DATA = '/a'", "DATA = '/b'"])
    assert warning.startswith("helper.py on b differs")
