"""Backups of secrets, outdated remote files and logs that several shells write."""

import pytest

from arignote.ssh.disk import privacy
from arignote.ssh.disk.listing import is_console_output


@pytest.mark.parametrize(
    "name",
    [
        *(".env~", "#.env#", ".envrc~", ".netrc.swp", ".kaggle.json.swp", "#kaggle.json#"),
        *("server.key.~1~", "credentials.json.bak", ".hf_token~", ".env_prod.save", "a.pem.orig"),
    ],
)
def test_editor_backups_of_secrets_are_withheld(name):
    assert privacy.secrets_in("/project", [name, "train.py~", ".env-example~", ".a.swp"]) == {name}


def test_backups_of_secrets_that_are_known_by_their_directory_are_withheld():
    assert privacy.secrets_in("/project/wandb", ["settings~", "other~"]) == {"settings~"}


def test_logs_that_several_shells_write_are_backed_up_without_a_warning(site):
    names = "train.log", "job.out", "result.txt"
    for name in names:
        (site.project / name).write_text("earlier run\n")
    script = f"""
import posix
files = [posix.open(name, os.O_WRONLY | os.O_TRUNC) for name in {names}]
[os.write(file, b"worker %d\\n" % rank) for file in files]
meet("written")
"""
    _, err = site.run(script)
    assert "conflicting versions of result.txt were" in err
    assert "train.log" not in err and "job.out" not in err
    assert list(site.files().values()).count("worker 1\n") == len(names)


def test_names_of_console_output():
    logs = ["a.log", "nohup.out", "a.err", "logs/a.txt", "train_log.txt", "log-1.txt", "stdout"]
    others = ["dialog.txt", "logits.txt", "logs/model.pt", "out", "results.txt"]
    assert list(filter(is_console_output, logs + others)) == logs
