"""Which folder a worker takes for the launcher's."""

import os

from arignote.base import control, env_vars


def test_only_a_folder_of_this_user_is_the_control_folder(tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(tmp_path)
    monkeypatch.setenv(env_vars.CONTROL_VARIABLE, str(tmp_path / "link"))
    assert control.folder() is None
    monkeypatch.setenv(env_vars.CONTROL_VARIABLE, str(tmp_path))
    assert control.folder() == tmp_path
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    assert control.folder() is None
    control.mark(control.JOINED)
    assert not (tmp_path / control.JOINED).exists()
