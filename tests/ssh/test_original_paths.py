"""Imports and native libraries find a copied file by the path that it has on the local host."""

import json
from importlib.util import find_spec

import pytest
from PIL import Image

LIBRARIES = {
    "soundfile": "class SoundFile:\n    def __init__(self, file): self.text = read(file)",
    "h5py": "class File:\n    def __init__(self, name): self.text = read(name)",
    "torchaudio": "def load(uri): return read(uri)",
}
"""Imitations of libraries that the test environment does not have."""
NATIVE_READ = "import posix\ndef read(path): return posix.read(posix.open(path, 0), 9)\n"


def put(folder, files):
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)


def test_a_symlinked_module_is_imported_through_its_parent_directory(site, disk):
    modules = ["regular/__init__.py", "namespace/part.py", "single.py", "private.py"]
    put(disk, dict.fromkeys(modules, "WIDTH = 4"))
    (site.project / "links").mkdir()
    for name in ("regular", "namespace", "single.py"):
        (site.project / "links" / name).symlink_to(disk / name)
    script = """
import importlib.util
sys.path.append("../only here")
import regular, namespace.part, single
assert regular.WIDTH == namespace.part.WIDTH == single.WIDTH == 4
assert bool(importlib.util.find_spec("private")) == (rank == 0)
"""
    assert "me@b could not import private" in site.run(script, code=2)[1]
    site.run(script, f"--no-copy={disk}/private.py")


def test_audio_and_hdf5_readers_are_redirected_to_the_copy(site, disk):
    put(site.project, {f"{name}.py": NATIVE_READ + text for name, text in LIBRARIES.items()})
    put(disk, {"sample": "sound"})
    script = """
import h5py, pickle, soundfile, torchaudio
path = "../only here/sample"
assert soundfile.SoundFile(path).text == h5py.File(name=Path(path)).text == b"sound"
assert pickle.loads(pickle.dumps(torchaudio.load))(path) == b"sound"
"""
    site.run(script, arguments=[str(disk)])


def test_a_native_reader_prefers_the_copy_to_the_hosts_outdated_file(site, homes):
    reader = "class VideoCapture:\n    def __init__(self, filename): self.text = read(filename)"
    put(site.project, {"cv2.py": NATIVE_READ + reader, "h5py.py": NATIVE_READ + LIBRARIES["h5py"]})
    homes("shared", "data/a"), homes("b", "data/a")
    script = """
import cv2, h5py
path = Path.home() / "data/a"
assert h5py.File(path).text == cv2.VideoCapture(path).text == b"shared"
assert isinstance(cv2.VideoCapture(path), cv2.VideoCapture)
"""
    site.run(script, "--copy=~/data")


def test_any_native_code_finds_a_copied_argument_at_its_original_path(site, homes):
    homes("shared", "data/a")
    script = NATIVE_READ + "assert read(Path.home() / 'data/a') == b'shared'"
    site.run(script, arguments=["~/data"])
    assert not (site.homes / "b/data").is_symlink()


def test_a_native_writer_is_not_redirected_and_a_reader_uploads_no_neighbor(site, disk):
    imitation = "class File:\n    def __init__(self, name, mode='r'): self.name = name"
    put(site.project, {"h5py.py": imitation})
    put(disk, {"train/sample": "sound", "train_labels": "NOT FOR OTHER HOSTS"})
    script = """
import h5py
path, neighbor = "../only here/train/sample", "../only here/train_labels"
assert (h5py.File(path, "r").name != path) == bool(rank)
assert h5py.File(path, "w").name == h5py.File(path, mode="r+").name == path
assert h5py.File(neighbor).name == neighbor
"""
    site.run(script, arguments=[str(disk / "train")])
    assert b"NOT FOR OTHER HOSTS" not in site.traces_on()


def test_pyarrow_and_opencv_are_redirected_to_the_copy(site, disk):
    # Importing OpenCV here would change this process's environment variables.
    if not find_spec("cv2"):
        pytest.skip("needs OpenCV")
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")

    table = pa.table({"x": [1, 2]})
    parquet.write_table(table, disk / "parquet")
    for name, create in (("file", pa.ipc.new_file), ("stream", pa.ipc.new_stream)):
        with create(str(disk / name), table.schema) as writer:
            writer.write(table)
    Image.new("RGB", (2, 2)).save(disk / "image.png")
    script = """
import cv2, pyarrow as pa, pyarrow.parquet as parquet
data = Path("../only here")
tables = [
    pa.ipc.open_file(data / "file").read_all(),
    pa.ipc.open_file((data / "file").read_bytes()).read_all(),
    pa.ipc.open_stream(str(data / "stream")).read_all(),
    pa.ipc.open_stream(pa.memory_map(str(data / "stream"))).read_all(),
    parquet.ParquetFile(data / "parquet").read(),
    parquet.read_table(source=data / "parquet"),
]
assert all(table.to_pydict() == {"x": [1, 2]} for table in tables)
assert cv2.imread(str(data / "image.png")).shape == (2, 2, 3)
assert cv2.imread(str(data / "missing.png")) is None
"""
    site.run(script, arguments=[str(disk)])


def test_tokenizers_are_redirected_to_the_copy(site, disk):
    if not find_spec("tokenizers"):
        pytest.skip("needs tokenizers")
    imitation = "class SentencePieceProcessor:\n    def LoadFromFile(self, arg): return read(arg)"
    put(site.project, {"sentencepiece.py": NATIVE_READ + imitation})
    model = {"type": "WordLevel", "vocab": {"word": 0}, "unk_token": "word"}
    put(disk, {"tokenizer.json": json.dumps({"model": model}), "spiece.model": "pieces"})
    script = """
from sentencepiece import SentencePieceProcessor
from tokenizers import Tokenizer
tokenizer = Tokenizer.from_file("../only here/tokenizer.json")
assert tokenizer.from_file(path="../only here/tokenizer.json").get_vocab() == {"word": 0}
assert SentencePieceProcessor().LoadFromFile("../only here/spiece.model") == b"pieces"
"""
    site.run(script, arguments=[str(disk)])


def test_a_directory_named_like_a_patched_library_is_still_importable(site):
    put(site.project, {"h5py/notes.txt": ""})
    site.run("import h5py")


def test_a_failure_of_another_native_library_explains_the_original_path(site, homes):
    homes("shared", "data/train.mdb")
    path = site.homes / "shared/data/train.mdb"
    script = f"if rank: raise OSError('{path}: No such file or directory')"
    _, err = site.run(script, "--copy", str(path.parent), code=1)
    assert f"me@b has a copy of {path}, but at a different path" in err


def test_an_unfetched_checkpoint_is_not_blamed_for_a_logged_file_of_the_same_name(site):
    script = """
rank or write("out/model.pt", "x" * 200_000)
barrier()
if rank:
    print("loading pretrained/model.pt", *"steps", sep="\\n", file=sys.stderr)
    raise ValueError("unrelated")
time.sleep(3600)
"""
    assert "had not fetched" not in site.run(script, code=1)[1]
