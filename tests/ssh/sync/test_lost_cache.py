"""Only a worker's own deletion in a mirror destroys a file in the user's folder."""

import pytest

LARGE = "x" * 200_000
SAVED = """
import contextlib, posix, subprocess
rank or (write("out/small", "saved"), write("out/large.pt", "x" * 200_000))
rank and write("out/of b", "saved")
barrier()
def remove(path):
    subprocess.run(["/bin/rm", "-rf", path])
"""
OF_RUN = {"out/small": "saved", "out/large.pt": LARGE, "out/of b": "saved"}
OF_USER = {"notes/idea": "the only copy", "notes/old.pt": LARGE}


@pytest.fixture
def site(site):
    (site.project / "notes/empty").mkdir(parents=True)
    for path, text in OF_USER.items():
        (site.project / path).write_text(text)
    return site


@pytest.mark.parametrize(
    "cleared",
    [
        "remove(Path.home() / '.cache/arignote')",
        "remove(os.getcwd())",
        "remove('../../record.json'), remove('out')",
    ],
)
def test_without_its_records_a_mirror_changes_nothing(site, cleared):
    _, err = site.run(f"{SAVED}rank and ({cleared})\ntime.sleep(3600)", code=1)
    assert site.files() == OF_USER | OF_RUN and (site.project / "train.py").exists()
    assert "was deleted during the run" in err and "Traceback" not in err, err


def test_a_restart_gets_a_new_mirror(site):
    again = "if start: sys.exit(Path('out/large.pt').read_text() != 'x' * 200_000)"
    script = f"{again}{SAVED}rank and remove(Path.home() / '.cache/arignote')\ntime.sleep(3600)"
    site.run(script, "--restarts=1")
    assert site.files() == OF_USER | OF_RUN


def test_the_users_files_are_sent_again_and_those_of_the_run_go_aside(site):
    script = """
rank and (remove("notes"), remove("out"))
barrier()
assert sorted(posix.listdir("notes")) == ["empty", "idea", "old.pt"] and not os.path.exists("out")
assert len(Path("notes/old.pt").read_text()) == 200_000
"""
    _, err = site.run(SAVED + script)
    assert site.files() == OF_USER | {f"aside/localhost/{p}": text for p, text in OF_RUN.items()}
    assert "are being uploaded again" in err and "another host deleted out/" in err, err


def test_a_workers_deletion_and_any_rename_are_followed(site):
    script = """
rank and (shutil.rmtree("out"), posix.rename("notes", "kept"))
barrier()
assert not {"out", "notes"} & {*os.listdir()}
"""
    _, err = site.run(SAVED + script)
    assert site.files() == {path.replace("notes", "kept"): text for path, text in OF_USER.items()}
    assert "again" not in err and "deleted" not in err, err


@pytest.mark.parametrize(
    "before",
    [
        "with contextlib.suppress(OSError): os.rmdir('out')",
        "os.remove('out/of b'), write('out/of b', 'saved')",
    ],
)
def test_an_earlier_announcement_covers_no_other_deletion(site, before):
    script = f"""
if rank:
    {before}
barrier()
rank and remove("out/of b")
barrier()
"""
    site.run(SAVED + script)
    assert site.files()["aside/localhost/out/of b"] == "saved"


@pytest.mark.parametrize(
    "before", ["os.remove('out/of b')", "os.rename('out/of b', 'moved')", "shutil.rmtree('out')"]
)
@pytest.mark.parametrize("deletion", ["remove", "os.remove"])
def test_an_announcement_does_not_cover_a_file_that_arrives_later(site, before, deletion):
    site.customize("import arignote.ssh.sync.deletions as d; d._ANNOUNCED_SECONDS = 3600")
    script = f"""
rank and {before}
barrier()
rank or write("out/of b", "new")
barrier()
rank and {deletion}("out/of b")
barrier()
"""
    site.run(SAVED + script)
    kept = [path for path, text in site.files().items() if text == "new"]
    assert kept == ["aside/localhost/out/of b"] * (deletion == "remove")


def test_an_announcement_does_not_cover_a_folder_that_takes_the_place(site):
    site.customize("import arignote.ssh.sync.deletions as d; d._ANNOUNCED_SECONDS = 3600")
    script = """
rank and (write("next/model", "new"), shutil.rmtree("out"), os.rename("next", "out"))
barrier()
rank and remove("out/model")
barrier()
"""
    site.run(SAVED + script)
    assert site.files() == OF_USER | {"aside/localhost/out/model": "new"}


def test_an_append_waits_for_a_file_that_is_sent_again(site):
    script = "rank and (remove('notes/idea'), open('notes/idea', 'ab').write(b'!'))"
    site.run(SAVED + script)
    assert site.files()["notes/idea"] == "the only copy!"


def test_sqlite_may_delete_its_journal(site):
    (site.project / "db-journal").write_text("of a killed run")
    site.run(f"{SAVED}rank and posix.unlink('db-journal')")
    assert "db-journal" not in site.files()
